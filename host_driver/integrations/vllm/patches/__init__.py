"""What kvlane wraps or reads inside vLLM and LMCache, which have no public hook for it."""
