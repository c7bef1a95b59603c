"""Deletions: spreading, saving and learning them, and the saved list of members."""
