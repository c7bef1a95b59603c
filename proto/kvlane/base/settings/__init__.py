"""Settings as people write them: the loader, the agent's shared sections and key files."""
