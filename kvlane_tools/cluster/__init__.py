"""A cluster of real emulated agents on one machine, for the demo, benchmarks and tests."""
