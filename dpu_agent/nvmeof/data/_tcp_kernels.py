"""The socket of an NVMe/TCP connection. All functions need the lock of its bridge.

The sockets' events are edge-triggered. A call that fails is taken as one that would block, because
an error also brings an event.
"""

from __future__ import annotations

import numpy as np
from numba import types

from dpu_agent.nvmeof.data import _pdu_kernels as pdus
from dpu_agent.nvmeof.data import _queue_kernels as queues
from dpu_agent.nvmeof.data.records import (
    INBOX_BYTES,
    Bridge,
    Cause,
    Phase,
    Queue,
    command_at,
)
from kvlane.kernels.jit import check, external, kernel
from kvlane.kernels.native.rawmem import words_at
from kvlane.kernels.native.records import NULL

_READS_A_TURN = 4
_SHORT_READ_BYTES = 4096
"""The bytes that are read where a long value may follow, which then goes straight to its buffer."""
_MESSAGE_WORDS = 7
_MSG_NOSIGNAL, _SHUT_WR = 0x4000, 1

_recv = external("recv", types.int64(types.int32, types.int64, types.int64, types.int32))
_sendmsg = external("sendmsg", types.int64(types.int32, types.int64, types.int32))
_shutdown = external("shutdown", types.int32(types.int32, types.int32))


@kernel
def send(bridge: Bridge, queue: Queue) -> bool:
    """Send what the socket takes in one call; return whether there was anything."""
    has_work = queue.outgoing != NULL and not queue.is_blocked
    if has_work:
        message, parts = words_at(bridge.scratch, _MESSAGE_WORDS), bridge.scratch + 64
        count, total = pdus.gather(bridge, queue, words_at(parts, 2 * pdus.MOST_PARTS))
        for at in range(_MESSAGE_WORDS):
            message[at] = 0
        message[2], message[3] = parts, count  # struct msghdr
        nbytes = _sendmsg(np.int32(queue.fd), bridge.scratch, np.int32(_MSG_NOSIGNAL))
        check(0 < count <= pdus.MOST_PARTS and nbytes <= total)
        queue.is_blocked = nbytes < total
        if nbytes > 0:
            queue.moved_at = bridge.now
            pdus.note_sent(queue, nbytes)
    # A close with unread bytes would reset the connection, and lose the termination.
    if queue.phase != Phase.OPEN.value and queue.outgoing == NULL and not queue.is_shut:
        queue.is_shut = 1
        _shutdown(np.int32(queue.fd), np.int32(_SHUT_WR))
    return bool(has_work)


@kernel
def _read(bridge: Bridge, queue: Queue) -> None:
    """Receive once. The rest of a data PDU goes straight to its buffer."""
    space, room, is_direct = queue.inbox + queue.filled, INBOX_BYTES - queue.filled, False
    if queue.receiving and queue.filled == 0:
        command = command_at(queue.receiving, 0)
        is_direct = command.moved_bytes < queue.piece_end
        if is_direct:
            space = command.payload + command.moved_bytes
            room = queue.piece_end - command.moved_bytes
    if queue.asked and not is_direct:
        room = _SHORT_READ_BYTES
    check(queue.is_rdma == 0 and room > 0)  # a read of 0 bytes would look like the host's close
    check(is_direct or queue.filled + room <= INBOX_BYTES)
    nbytes = _recv(np.int32(queue.fd), space, room, np.int32(0))
    queue.is_readable = nbytes == room or queue.has_hung_up != 0
    if nbytes == 0 or (nbytes < 0 and queue.has_hung_up):
        is_amid = queue.filled or queue.receiving
        queues.drop(queue, Cause.CUT_PDU.value if is_amid else Cause.IN_ORDER.value)
    elif nbytes > 0 and queue.phase == Phase.OPEN.value:
        queue.moved_at = bridge.now
        if is_direct:
            command_at(queue.receiving, 0).moved_bytes += nbytes
        else:
            queue.filled += nbytes
        pdus.parse(bridge, queue)


@kernel
def receive(bridge: Bridge, queue: Queue) -> bool:
    """Take in what has arrived, up to a limit; return whether there was anything."""
    reads = 0
    while queue.is_readable and not queue.is_dropped and reads < _READS_A_TURN:
        _read(bridge, queue)
        reads += 1
    return reads > 0
