"""Blocks from and to other members, over the transport that works."""
