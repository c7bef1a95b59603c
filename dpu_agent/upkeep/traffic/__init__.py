"""The hit rate at other capacities, the causes of misses, and recordings of lookups."""
