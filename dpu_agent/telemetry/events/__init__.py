"""KV events: the agent tells routers which blocks it has. See docs/monitoring.md."""
