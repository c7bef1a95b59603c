"""The verbs backend for real RDMA devices. It is imported only when used."""

from kvlane import former_names  # noqa: F401
