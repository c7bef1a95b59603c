"""The agent's Prometheus metrics: their catalogue, collector and HTTP server."""
