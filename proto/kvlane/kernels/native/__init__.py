"""Memory by address, atomics, calls by address, and the kernels that all packages share."""
