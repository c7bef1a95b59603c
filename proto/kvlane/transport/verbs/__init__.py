"""The RDMA verbs interface of agent and driver. The configuration selects its backend."""
