"""Benchmarks of the store, its policies and the SSD tier."""
