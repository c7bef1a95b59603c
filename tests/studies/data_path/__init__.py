"""Benchmarks of commands between a host and an agent's memory."""
