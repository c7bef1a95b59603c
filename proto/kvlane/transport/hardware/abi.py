"""libibverbs constants for this backend. pyverbs 44 and 59 keep them in different modules."""

from __future__ import annotations

from enum import IntEnum

QP_STATE_MASK = 1
"""The attribute mask ``IBV_QP_STATE``."""


class PortState(IntEnum):
    """State of a port (``ibv_port_state``)."""

    NOP = 0
    DOWN = 1
    INIT = 2
    ARMED = 3
    ACTIVE = 4
    ACTIVE_DEFER = 5


class LinkLayer(IntEnum):
    """Link layer of a port (``IBV_LINK_LAYER_*``)."""

    UNSPECIFIED = 0
    INFINIBAND = 1
    ETHERNET = 2


class GidType(IntEnum):
    """Result of ``ibv_query_gid_type`` (``ibv_gid_type_sysfs``)."""

    IB_OR_ROCE_V1 = 0
    ROCE_V2 = 1
