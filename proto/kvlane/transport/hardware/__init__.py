"""The verbs backend for real RDMA devices. It is imported only when used."""
