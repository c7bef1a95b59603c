"""Faults of devices, for C programs and the pyverbs drop-in: their plan, and its execution."""
