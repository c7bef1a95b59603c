"""Opening a log: finding its segments, and recovering them after a crash or damage."""
