"""``kvlane bench --target``: the rates and latencies of a running agent, from this host."""
