"""The directory of the members that hold each block, and searches in it."""
