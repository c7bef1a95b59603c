"""The end of each period of a tenant with ``max_age_s``."""
