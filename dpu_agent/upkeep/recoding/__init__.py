"""Gives the cold blocks of a tenant a stronger lossy step, in the background."""
