"""``KvlaneTier``, a secondary tier below vLLM's own offloading to the CPU."""
