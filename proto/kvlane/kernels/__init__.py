"""The compiler of kernels, and the native functions that kernels share."""
