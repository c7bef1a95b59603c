"""Keeps stored blocks findable when the rewriting of keys would change."""
