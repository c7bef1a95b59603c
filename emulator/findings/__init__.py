"""The mistakes that emulated devices find in programs, each with its cause and remedy."""
