"""Constants of librdmacm under their pyverbs names; see ``libibverbs_enums``."""

# ruff: noqa: N801 -- the names are those of the interface

from __future__ import annotations

from enum import IntFlag
from typing import TYPE_CHECKING

from emulator.cm.events import rdma_cm_event_type as rdma_cm_event_type

RAI_PASSIVE = 1
RAI_NUMERICHOST = 2
RAI_NOROUTE = 4
RAI_FAMILY = 8
RDMA_OPTION_ID = 0
RDMA_OPTION_ID_ACK_TIMEOUT = 3


class rdma_port_space(IntFlag):
    """Port spaces of connection management."""

    RDMA_PS_IPOIB = 2
    RDMA_PS_TCP = 262
    RDMA_PS_UDP = 273
    RDMA_PS_IB = 319


class rdma_cm_join_mc_attr_mask(IntFlag):
    """Which attributes of joining a group are given."""

    RDMA_CM_JOIN_MC_ATTR_ADDRESS = 1
    RDMA_CM_JOIN_MC_ATTR_JOIN_FLAGS = 2


class rdma_cm_mc_join_flags(IntFlag):
    """How a group is joined."""

    RDMA_MC_JOIN_FLAG_FULLMEMBER = 0
    RDMA_MC_JOIN_FLAG_SENDONLY_FULLMEMBER = 1


for _enum in (
    rdma_cm_event_type,
    rdma_port_space,
    rdma_cm_join_mc_attr_mask,
    rdma_cm_mc_join_flags,
):
    globals().update(_enum.__members__)


if TYPE_CHECKING:

    def __getattr__(name: str) -> int:
        """Declare the enum members to type checkers."""
