"""The table of tenants: their shares, quotas and pipelines, and the owners of blocks."""
