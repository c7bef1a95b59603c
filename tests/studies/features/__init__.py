"""Benchmarks of clusters, conversations, NVMe over Fabrics, security and LMCache."""
