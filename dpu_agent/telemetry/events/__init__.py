"""KV events: the agent tells routers which blocks it has. See docs/reference/kv-events.md."""
