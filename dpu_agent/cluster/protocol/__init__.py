"""The protocol of a cluster, without input or output. Agents and the simulator both run it."""
