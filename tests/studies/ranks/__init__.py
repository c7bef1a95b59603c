"""Studies of one vLLM rank's rates: its other cases, and the connectors of the peers."""
