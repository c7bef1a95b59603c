"""Checks and repairs the files of an agent: the scrub and the rebuild."""
