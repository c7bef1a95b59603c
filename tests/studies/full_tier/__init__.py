"""Measurements of a real agent whose SSD tier has turned over."""
