"""Fair shares: the turns of classes and tenants on a lane, and quotas across lanes."""
