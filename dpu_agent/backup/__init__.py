"""Checkpoints, backups and restores, and the tasks that scrub and rebuild the files."""
