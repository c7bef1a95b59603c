"""Appending: queued runs become batches, which are written and synced in groups."""
