"""``kvlane bench ceiling``: the serial work that limits an agent with many cores."""
