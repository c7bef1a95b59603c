"""The command line, and all that ties driver, agent and emulator together."""
