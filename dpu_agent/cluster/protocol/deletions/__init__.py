"""The journal of deletions, and the rules by which a member may serve."""
