"""The agent itself: its sessions, lanes and tiers, and the frame that its features share."""
