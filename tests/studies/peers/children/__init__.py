"""Programs that run in another interpreter, through ``kvlane_tools.bench.peers.child``."""
