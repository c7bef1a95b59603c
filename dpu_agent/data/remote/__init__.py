"""A command's use of other members: lookups and fetches."""
