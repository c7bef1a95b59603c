"""The eviction of all cache or of one tenant's, and the erasure of a tenant, on request."""
