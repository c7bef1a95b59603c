"""The mover, which loads and saves the blocks of all engines."""
