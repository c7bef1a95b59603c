"""The ``tcp`` verbs backend: each queue pair is one TCP connection, with or without TLS."""
