"""The pieces that all parts of the agent share. They know nothing of blocks."""
