"""Conversations: the calls of a host, and of an operator."""
