"""The pieces that all parts of the agent share."""
