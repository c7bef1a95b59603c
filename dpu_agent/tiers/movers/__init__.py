"""The movers, which demote, write down, promote and prefetch between neighbouring tiers."""
