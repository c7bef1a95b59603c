"""Replicas of persistent blocks: offers, repairs and drains."""
