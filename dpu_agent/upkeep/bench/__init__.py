"""The agent's part in ``kvlane bench --target``."""
