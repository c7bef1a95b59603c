"""A command's use of the lower tiers: reads from SSD, prefetch, and the wait for room."""
