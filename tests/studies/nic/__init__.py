"""Benchmarks of the emulated NIC and fabric."""
