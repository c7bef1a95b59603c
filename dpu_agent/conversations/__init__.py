"""Conversations: named lists of blocks, with versions, forks, holds and expiry."""
