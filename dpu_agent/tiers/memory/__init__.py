"""Main memory as a lower tier, below the memory of a GPU."""
