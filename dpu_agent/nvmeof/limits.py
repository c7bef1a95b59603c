"""The limits of the NVMe over Fabrics target."""

from dpu_agent.config.nvmeof import MAX_NVME_KEY_BYTES as MAX_NVME_KEY_BYTES

MAX_VALUE_BYTES, MAX_CMX_VALUE_BYTES = 16 << 20, 8 << 20

MAX_CONNECTIONS, MAX_RDMA_CONNECTIONS = 256, 128
"""Each queue has a connection. RDMA connections must fit one completion queue of soft-RoCE."""
MAX_CONTROLLERS, MAX_DISCOVERY_CONTROLLERS = 64, 16
"""Discovery needs no key, so it has controllers of its own."""
DISCOVERY_IDLE_MS = 120_000
"""The keep-alive time of a discovery controller whose host names none."""
MAX_IO_QUEUES = 8
MAX_QUEUE_ENTRIES = 128
MAX_EVENT_REQUESTS = 4

IN_CAPSULE_BYTES = 8192
"""The most data in a command's own PDU; TCP 3.3.2 demands so many for admin queues."""
MAX_ADMIN_DATA_BYTES = 64 << 10
CONTROLLER_BUFFER_BYTES = 32 << 20
"""The buffers of one controller's values; further commands wait."""
IDLE_BUFFER_BYTES = 64 << 20

STALL_NS = 30 * 10**9
"""A connection ends if no byte moves for so long while the target waits for one."""
SETUP_NS = 120 * 10**9
"""The time from a new connection to the end of its Connect and authentication."""
