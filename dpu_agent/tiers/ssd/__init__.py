"""The SSD tier: its index, the rules of retention, reclaiming, compression and the write budget."""
