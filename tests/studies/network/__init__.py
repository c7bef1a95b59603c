"""``make bench ARGS=network``, and the lab of network namespaces that it shares with the tests."""
