"""Conversations in a cluster: their owners, replicas and forks."""
