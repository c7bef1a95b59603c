"""The ways on which blocks travel: the protocols of verbs, TCP, and RDMA devices."""
