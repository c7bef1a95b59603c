"""The eviction of all cache, or of one tenant's, on request."""
