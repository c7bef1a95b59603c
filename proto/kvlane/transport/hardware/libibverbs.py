"""Set-up without pyverbs: the part of its interface that kvlane uses, over libibverbs by ctypes.

The names and arguments are those of pyverbs, so that the backend has one set-up for both. A failed
call raises ``OSError``. Nothing closes by itself.
"""

from __future__ import annotations

import ctypes
import errno
import functools
from collections.abc import Iterator
from contextlib import contextmanager
from ctypes import byref, c_int, c_int64, sizeof
from ipaddress import IPv6Address
from types import SimpleNamespace
from typing import Any

from kvlane.transport.hardware.abi import QP_STATE_MASK, GidType
from kvlane.transport.hardware.c_functions import CFunctions, CResource, error_of
from kvlane.transport.verbs import structs
from kvlane.transport.verbs.enums import QpState

SONAME = "libibverbs.so.1"
_GID_BYTES = 16
_ENTRY_ROCE_V2 = 2
"""``IBV_GID_TYPE_ROCE_V2``."""
_ACCESS, _PKEY, _PORT, _PATH, _MTU, _TIMEOUT, _RETRY, _RNR_RETRY, _RQ_PSN, _READS = (
    1 << bit for bit in (3, 4, 5, 7, 8, 9, 10, 11, 12, 13)
)
_RNR_TIMER, _SQ_PSN, _PEER_READS, _PEER_QP = (1 << bit for bit in (15, 16, 17, 20))
_MASKS = {
    QpState.INIT: _ACCESS | _PKEY | _PORT,
    QpState.RTR: _PATH | _MTU | _RQ_PSN | _RNR_TIMER | _PEER_READS | _PEER_QP,
    QpState.RTS: _TIMEOUT | _RETRY | _RNR_RETRY | _READS | _SQ_PSN,
}
"""The attributes that each step of an RC queue pair needs (``ibv_modify_qp(3)``)."""

QPCap = structs.IbvQpCap
QPAttr = structs.IbvQpAttr
GlobalRoute = structs.IbvGlobalRoute


@functools.cache
def library() -> ctypes.CDLL:
    """Load the system's libibverbs, or the one that is preloaded; raise ``OSError``."""
    return ctypes.CDLL(SONAME, use_errno=True)


VERBS = CFunctions(SONAME, lambda name: library()[name])


@contextmanager
def _devices() -> Iterator[dict[bytes, int]]:
    count = c_int()
    listed = VERBS.create("ibv_get_device_list", byref(count))
    try:
        pointers = (c_int64 * count.value).from_address(listed)
        yield {structs.IbvDevice.from_address(each).name: each for each in pointers}
    finally:
        VERBS.call("ibv_free_device_list", c_int, listed)


def get_device_list() -> list[SimpleNamespace]:
    """Return the devices, each with a ``name``."""
    with _devices() as devices:
        return [SimpleNamespace(name=name) for name in devices]


class _Resource(CResource):
    """An object of the library."""

    _functions = VERBS


class Context(_Resource):
    """An open device."""

    _destroy = "ibv_close_device"

    def __init__(self, *, name: str) -> None:
        self.name = name
        with _devices() as devices:
            if name.encode() not in devices:
                raise error_of(name, errno.ENODEV)
            self.c_address = self._opened(devices[name.encode()])

    def _opened(self, device: int) -> int:
        return VERBS.create("ibv_open_device", device)

    def _query(self, name: str, *arguments: Any) -> None:
        if not self.c_address:
            raise error_of(name, errno.EBADF)
        VERBS.do(name, self.c_address, *arguments)

    def query_device(self) -> structs.IbvDeviceAttr:
        """Return the device's limits."""
        self._query("ibv_query_device", byref(attributes := structs.IbvDeviceAttr()))
        return attributes

    def query_port(self, port: int) -> structs.IbvPortAttr:
        """Return a port's state and properties."""
        self._query("ibv_query_port", port, byref(attributes := structs.IbvPortAttr()))
        return attributes

    def query_gid(self, port: int, index: int) -> SimpleNamespace:
        """Return a row of the GID table, with the address in ``gid``."""
        self._query("ibv_query_gid", port, index, gid := ctypes.create_string_buffer(_GID_BYTES))
        return SimpleNamespace(gid=gid.raw)

    def query_gid_type(self, port: int, index: int) -> GidType:
        """Return the type of a row of the GID table."""
        entry = structs.IbvGidEntry()
        self._query("_ibv_query_gid_ex", port, index, byref(entry), 0, sizeof(entry))
        return GidType.ROCE_V2 if entry.gid_type == _ENTRY_ROCE_V2 else GidType.IB_OR_ROCE_V1


class PD(_Resource):
    """A protection domain."""

    _destroy = "ibv_dealloc_pd"

    def __init__(self, context: Context) -> None:
        self.c_address = VERBS.create("ibv_alloc_pd", context.c_address)


class MR(_Resource):
    """A memory region."""

    _destroy = "ibv_dereg_mr"

    def __init__(self, pd: PD, length: int, access: int, *, address: int) -> None:
        self.c_address = VERBS.create(
            "ibv_reg_mr_iova2", pd.c_address, address, length, address, access
        )
        region = structs.IbvMr.from_address(self.c_address)
        self.lkey, self.rkey = region.lkey, region.rkey


class CompChannel(_Resource):
    """A completion channel."""

    _destroy = "ibv_destroy_comp_channel"

    def __init__(self, context: Context) -> None:
        self.c_address = VERBS.create("ibv_create_comp_channel", context.c_address)


class CQ(_Resource):
    """A completion queue."""

    _destroy = "ibv_destroy_cq"

    def __init__(self, context: Context, depth: int, _own: None, channel: CompChannel) -> None:
        self.c_address = VERBS.create(
            "ibv_create_cq", context.c_address, depth, 0, channel.c_address, 0
        )


def GID(text: str) -> Any:  # noqa: N802
    """Return an address as ``union ibv_gid``."""
    return (ctypes.c_uint64 * 2).from_buffer_copy(IPv6Address(text).packed)


def AHAttr(*, gr: structs.IbvGlobalRoute, **fields: int) -> structs.IbvAhAttr:  # noqa: N802
    """Return the path to a peer."""
    return structs.IbvAhAttr(grh=gr, **fields)


def QPInitAttr(*, scq: CQ, rcq: CQ, **fields: Any) -> structs.IbvQpInitAttr:  # noqa: N802
    """Return the attributes of a new queue pair."""
    return structs.IbvQpInitAttr(send_cq=scq.c_address, recv_cq=rcq.c_address, **fields)


class QP(_Resource):
    """An RC queue pair, which begins in INIT."""

    _destroy = "ibv_destroy_qp"

    def __init__(self, pd: PD, init: structs.IbvQpInitAttr, attributes: structs.IbvQpAttr) -> None:
        self.c_address = self._created(pd, init)
        self.qp_num = structs.IbvQp.from_address(self.c_address).qp_num
        try:
            self._move_to(QpState.INIT, attributes)
        except OSError:
            self.close()
            raise

    def _created(self, pd: PD, init: structs.IbvQpInitAttr) -> int:
        return VERBS.create("ibv_create_qp", pd.c_address, byref(init))

    def _move_to(self, state: QpState, attributes: structs.IbvQpAttr) -> None:
        attributes.qp_state = state
        self.modify(attributes, QP_STATE_MASK | _MASKS[state])

    def to_rtr(self, attributes: structs.IbvQpAttr) -> None:
        """Move from INIT to RTR."""
        self._move_to(QpState.RTR, attributes)

    def to_rts(self, attributes: structs.IbvQpAttr) -> None:
        """Move from RTR to RTS."""
        self._move_to(QpState.RTS, attributes)

    def modify(self, attributes: structs.IbvQpAttr, mask: int) -> None:
        """Set the attributes that ``mask`` names."""
        VERBS.do("ibv_modify_qp", self.c_address, byref(attributes), mask)

    def query(self, mask: int) -> tuple[structs.IbvQpAttr, structs.IbvQpInitAttr]:
        """Return the attributes that ``mask`` names."""
        attributes, init = structs.IbvQpAttr(), structs.IbvQpInitAttr()
        VERBS.do("ibv_query_qp", self.c_address, byref(attributes), mask, byref(init))
        return attributes, init


class BorrowedQp(QP):
    """A queue pair of pyverbs, which keeps the GIL while Linux looks for a neighbour."""

    def __init__(self, address: int, modify_qp: int) -> None:
        self._address = address
        self._modify_qp = ctypes.CFUNCTYPE(c_int, c_int64, c_int64, c_int)(modify_qp)

    def modify(self, attributes: structs.IbvQpAttr, mask: int) -> None:
        """Call the libibverbs behind pyverbs, without the GIL."""
        if code := self._modify_qp(self._address, ctypes.addressof(attributes), mask):
            raise error_of("ibv_modify_qp", abs(code))
