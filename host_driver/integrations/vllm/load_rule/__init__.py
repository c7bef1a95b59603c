"""Decides how much of a hit is loaded, and how much is computed."""
