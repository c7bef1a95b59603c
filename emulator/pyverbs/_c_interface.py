"""The structs and functions of libibverbs that kvlane's compiled data path calls.

The real pyverbs has a C struct behind each object. Here an object gets one when its ``c_address``
is read, and the provider's functions call back into the object's methods.
"""

from __future__ import annotations

import ctypes
import errno
import weakref
from collections.abc import Callable, Iterator
from typing import Any

from emulator.pyverbs.wr import SGE, RecvWR, SendWR
from kvlane.kernels.native.calls import PROTOTYPE
from kvlane.transport.verbs import structs

_MASK_32, _MASK_64 = (1 << 32) - 1, (1 << 64) - 1
_WC_FIELDS = ("wr_id", "status", "opcode", "byte_len", "imm_data", "qp_num", "src_qp", "wc_flags")
_owners: weakref.WeakValueDictionary[int, Any] = weakref.WeakValueDictionary()
"""The object behind each struct's address."""
_functions: dict[str, Any] = {}


def c_function(name: str) -> int:
    """Return the address of a function of libibverbs or of the provider, or 0."""
    return ctypes.cast(_functions.get(name, 0), ctypes.c_void_p).value or 0


def c_address(owner: Any) -> int:
    """Return the address of the struct of a context, channel, completion queue or queue pair."""
    if "_c_struct" not in vars(owner):
        owner._c_struct = _STRUCTS[owner._kind](owner)
        _owners[ctypes.addressof(owner._c_struct)] = owner
    return ctypes.addressof(owner._c_struct)


def _context(context: Any) -> structs.IbvContext:
    context._c_device = structs.IbvDevice(name=context.name.encode())
    verbs = ("poll_cq", "req_notify_cq", "post_send", "post_recv")
    return structs.IbvContext(
        device=ctypes.addressof(context._c_device),
        async_fd=context.async_events.fd,
        **{name: c_function(name) for name in verbs},
    )


def _qp(qp: Any) -> structs.IbvQp:
    return structs.IbvQp(send_cq=c_address(qp.scq), recv_cq=c_address(qp.rcq), qp_num=qp.qp_num)


_STRUCTS: dict[str, Callable[[Any], ctypes.Structure]] = {
    "": _context,
    "comp_channel": lambda channel: structs.IbvCompChannel(c_address(channel.context), channel.fd),
    "cq": lambda cq: structs.IbvCq(c_address(cq.context), c_address(cq.channel)),
    "qp": _qp,
}


def _offered(function: Callable[[int, int, int], int]) -> None:
    """Give a function an address. An exception cannot cross C, and becomes a negative errno."""

    def entry(first: int, second: int, third: int, _fourth: int) -> int:
        try:
            return function(first, second, third)
        except BaseException as error:
            return -abs(getattr(error, "error_code", errno.EIO))

    _functions[function.__name__.removeprefix("_")] = PROTOTYPE(entry)


def _listed(kind: Any, address: int) -> Iterator[tuple[Any, list[SGE]]]:
    """Yield each request of a linked list, with its elements."""
    while address:
        request = kind.from_address(address)
        elements = (structs.IbvSge * request.num_sge).from_address(request.sg_list)
        yield request, [SGE(each.addr & _MASK_64, each.length, each.lkey) for each in elements]
        address = request.next


@_offered
def _post_send(qp: int, first: int, _refused: int) -> int:
    head = None
    for theirs, elements in reversed(list(_listed(structs.IbvSendWr, first))):
        fields = theirs.wr_id, theirs.opcode, len(elements), theirs.imm_data
        head = SendWR(*fields, sg=elements, send_flags=theirs.send_flags, next_wr=head)
        head.set_wr_rdma(theirs.rkey, theirs.remote_addr & _MASK_64)
    _owners[qp].post_send(head)
    return 0


@_offered
def _post_recv(qp: int, first: int, _refused: int) -> int:
    head = None
    for theirs, elements in reversed(list(_listed(structs.IbvRecvWr, first))):
        head = RecvWR(theirs.wr_id, len(elements), elements, head)
    _owners[qp].post_recv(head)
    return 0


@_offered
def _poll_cq(cq: int, most: int, out: int) -> int:
    count, completions = _owners[cq].poll(most & _MASK_32)
    for theirs, ours in zip((structs.IbvWc * count).from_address(out), completions, strict=True):
        for name in _WC_FIELDS:
            setattr(theirs, name, getattr(ours, name))
    return int(count)


@_offered
def _req_notify_cq(cq: int, solicited_only: int, _third: int) -> int:
    _owners[cq].req_notify(bool(solicited_only & _MASK_32))
    return 0


@_offered
def _ibv_get_cq_event(channel: int, _cq: int, _cq_context: int) -> int:
    """Take an event without waiting. The caller knows its queue, which is the channel's only."""
    return -1 if _owners[channel].events.take() is None else 0


@_offered
def _ibv_get_async_event(context: int, out: int, _third: int) -> int:
    """Take an event without waiting, and tell its type."""
    if (event := _owners[context].async_events.take()) is None:
        return -1
    structs.IbvAsyncEvent.from_address(out).event_type = event.event
    return 0


def _nothing(_first: int, _second: int, _third: int, _fourth: int) -> int:
    return 0


_functions |= dict.fromkeys(
    ("ibv_ack_cq_events", "ibv_ack_async_event", "ibv_fork_init"), PROTOTYPE(_nothing)
)
