"""The end of the blocks of a tenant with ``max_age_s``."""
