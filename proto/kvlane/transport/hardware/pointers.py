"""The C structs behind the objects of a binding, each verified before it is used.

Before release 61, pyverbs shows no usable pointer: some of its properties cast one to a Python
object, and crash. So every word of such an object is a candidate, whatever the release.
"""

from __future__ import annotations

import ctypes
import os
from collections.abc import Callable
from typing import Any

from kvlane.errors import VerbsError
from kvlane.transport.verbs.structs import IbvCompChannel, IbvContext, IbvCq, IbvDevice, IbvQp

_WORD_BYTES = 8


def context_of(context: Any) -> tuple[int, IbvContext]:
    """Return the address and a copy of an open device's ``ibv_context``."""

    def fits(found: IbvContext) -> bool:
        device = _copy_of(IbvDevice, found.device)
        is_named = device is not None and device.name == context.name.encode()
        verbs = found.poll_cq, found.req_notify_cq, found.post_send, found.post_recv
        return is_named and all(verbs)

    return _only(context, IbvContext, fits)


def channel_of(channel: Any, context: int) -> tuple[int, IbvCompChannel]:
    """Return the address and a copy of the ``ibv_comp_channel`` of a context's channel."""
    return _only(channel, IbvCompChannel, lambda found: found.context == context and found.fd >= 0)


def cq_of(cq: Any, context: int, channel: int) -> int:
    """Return the address of the ``ibv_cq`` of a channel's completion queue."""
    return _only(cq, IbvCq, lambda found: (found.context, found.channel) == (context, channel))[0]


def qp_of(qp: Any, cq: int) -> int:
    """Return the address of the ``ibv_qp`` of a queue pair that completes on ``cq``."""
    wanted = cq, cq, qp.qp_num
    return _only(qp, IbvQp, lambda found: (found.send_cq, found.recv_cq, found.qp_num) == wanted)[0]


def _only[S: ctypes.Structure](
    owner: Any, kind: type[S], fits: Callable[[S], bool]
) -> tuple[int, S]:
    copies = {address: _copy_of(kind, address) for address in _candidates(owner)}
    found = [(address, copy) for address, copy in copies.items() if copy is not None and fits(copy)]
    if len(found) != 1:
        raise VerbsError(
            f"this pyverbs has {len(found)} fitting pointers in its {type(owner).__name__}, and "
            f"kvlane needs exactly one; set verbs: ibverbs, which needs no pyverbs"
        )
    return found[0]


def _candidates(owner: Any) -> set[int]:
    """Return the ``c_address`` of an object that kvlane has made, or else all words of it."""
    if (address := getattr(owner, "c_address", None)) is not None:
        return {address}
    count = type(owner).__basicsize__ // _WORD_BYTES
    return set((ctypes.c_int64 * count).from_address(id(owner)))


def _copy_of[S: ctypes.Structure](kind: type[S], address: int) -> S | None:
    """Copy a struct through a pipe, so that Linux refuses a bad address and nothing crashes."""
    if address <= 0 or address % _WORD_BYTES:
        return None
    nbytes = ctypes.sizeof(kind)
    reader, writer = os.pipe()
    try:
        is_whole = os.write(writer, (ctypes.c_char * nbytes).from_address(address)) == nbytes
        return kind.from_buffer_copy(os.read(reader, nbytes)) if is_whole else None
    except OSError:
        return None
    finally:
        os.close(reader)
        os.close(writer)
