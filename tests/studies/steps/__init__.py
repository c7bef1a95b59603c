"""Benchmarks of compression, encryption and other offload steps."""
