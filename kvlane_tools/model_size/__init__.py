"""The size of a model's KV cache and of an engine's blocks, for ``kvlane size``."""
