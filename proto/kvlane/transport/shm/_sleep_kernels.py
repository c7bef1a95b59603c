"""Sleeping and waking on the shm transport, without the GIL and without lost wake-ups.

A sleeper sets a word on its board, checks for work again, then polls. A sender publishes its work,
then reads that word. Both use a full fence, so at least one sees the other. The bell is a datagram
socket, which never blocks. It is rung once per sleep, so that one sleeper's unread datagrams cannot
fill the sender's buffer.
"""

from __future__ import annotations

import numpy as np
from numba import types

from kvlane.kernels.jit import check, external, kernel
from kvlane.kernels.native._active_set_kernels import active_count
from kvlane.kernels.native._clock_kernels import SCRATCH_WORDS, monotonic_ns
from kvlane.kernels.native._eventfd_kernels import ring, silence
from kvlane.kernels.native._sleep_kernels import poll_descriptors, watch
from kvlane.kernels.native.atomics import full_fence, load_acquire, store_release
from kvlane.kernels.native.rawmem import stack_words
from kvlane.transport.shm.layout import (
    BOARD_SLEEPING,
    PEER_CAPACITY,
    SLEEPING_BITS,
    Context,
    News,
    Peer,
    Qp,
    Sleeping,
    peer_at,
)

_POLLED = 4
_ATTEND, _BELL, _KICK = 1, 2, 4
"""Bits in the result of ``doze``."""
RUNG = _BELL | _KICK
_STATE_MASK = (1 << SLEEPING_BITS) - 1
_FOR_ANYTHING = int(Sleeping.FOR_ANYTHING)
_MESSAGE = int(News.MESSAGE)
_DONTWAIT = 0x40
_NOSIGNAL = 0x4000
_DRAIN_LIMIT = 64
_CLOCK_SCRATCH = 160
"""Offset in the device's scratch."""

_sendto = external(
    "sendto",
    types.int64(types.int32, types.int64, types.int64, types.int32, types.int64, types.uint32),
)
_recv = external("recv", types.int64(types.int32, types.int64, types.int64, types.int32))
_epoll_wait = external(
    "epoll_wait", types.int32(types.int32, types.int64, types.int32, types.int32)
)


@kernel
def notify(context: Context, qp: Qp) -> None:
    """Wake a sleeping peer if the queue pair has news that the peer waits for."""
    news = qp.news
    if news == 0:
        return
    qp.news = 0
    check(qp.attached != 0 and 0 <= qp.peer < PEER_CAPACITY)
    peer = peer_at(context.peers, qp.peer)
    check(peer.board != 0)  # a peer is kept while a queue pair uses it
    full_fence()
    word = load_acquire(peer.board + BOARD_SLEEPING)
    sleeping = word & _STATE_MASK
    is_wanted = sleeping == _FOR_ANYTHING or (sleeping != Sleeping.AWAKE.value and news & _MESSAGE)
    if is_wanted and not _ring_for(context, peer, word >> SLEEPING_BITS):
        qp.news = news  # retry on the next call


@kernel
def _ring_for(context: Context, peer: Peer, sleep_number: int) -> bool:
    """Ring the peer's bell once per sleep; return False if sending failed."""
    if peer.rung_for == sleep_number:
        return True
    sent = _sendto(
        np.int32(context.bell_fd),
        context.scratch,
        1,
        np.int32(_DONTWAIT | _NOSIGNAL),
        peer.bell_address,
        np.uint32(peer.bell_address_bytes),
    )
    if sent != 1:
        return False
    context.bells_rung += 1
    peer.rung_for = sleep_number
    return True


@kernel
def kick(context: Context) -> None:
    """Wake this process's threads that sleep on the device."""
    if context.sleepers != 0:
        ring(context.kick_fd, context.scratch + 64)


@kernel
def begin_sleep(context: Context, patient: bool) -> None:
    """Announce a sleeper on the board. The caller must check for work afterwards."""
    check(context.sleepers >= 0)
    alone = context.sleepers == 0
    wish = Sleeping.FOR_MESSAGES.value if patient and alone else _FOR_ANYTHING
    if alone:
        context.sleep_number += 1
    if alone or not patient:
        word = context.sleep_number << SLEEPING_BITS | wish
        store_release(context.board + BOARD_SLEEPING, word)
    context.sleepers += 1
    full_fence()


@kernel
def end_sleep(context: Context, readable: int) -> None:
    """Unregister a sleeper. The last one drains ``readable``; leftovers cause a spare wake-up."""
    check(context.sleepers > 0)
    context.sleepers -= 1
    if readable & _ATTEND or context.backlog_due_ns != 0 or context.remarks:
        context.attend_due = 1
    if context.sleepers != 0:
        return
    store_release(context.board + BOARD_SLEEPING, Sleeping.AWAKE.value)
    into = context.scratch + 72
    if readable & _BELL:
        # A single active peer rings once for each sleep, so a second call would find nothing.
        for _ in range(1 if active_count(context.active) <= 1 else _DRAIN_LIMIT):
            if _recv(np.int32(context.bell_fd), into, 8, np.int32(_DONTWAIT)) < 0:
                break
    if readable & _KICK:
        silence(context.kick_fd, into)


@kernel
def doze(context: Context, timeout_ns: int, wake_fd: int) -> int:
    """Wait for input or a timeout; return a mask of readable descriptors. Needs no lock."""
    descriptors = stack_words(_POLLED)
    watch(descriptors, 0, context.attend_fd)
    watch(descriptors, 1, context.bell_fd)
    watch(descriptors, 2, context.kick_fd)
    watch(descriptors, 3, wake_fd)
    limit_ns = max(timeout_ns, 0)
    due_ns = context.backlog_due_ns
    if due_ns != 0:
        scratch = stack_words(SCRATCH_WORDS)  # the device's scratch belongs to the lock's holder
        limit_ns = min(limit_ns, max(due_ns - monotonic_ns(scratch.ctypes.data), 0))
    return poll_descriptors(descriptors, limit_ns)


@kernel
def is_backlog_due(context: Context) -> bool:
    """Whether it is time to retry control messages that found a peer's socket full."""
    due_ns = context.backlog_due_ns
    return bool(due_ns != 0 and monotonic_ns(context.scratch + _CLOCK_SCRATCH) >= due_ns)


@kernel
def is_attention_due(context: Context) -> bool:
    """Whether a control message has arrived or a peer has died."""
    return bool(_epoll_wait(np.int32(context.attend_fd), context.scratch + 128, 1, 0) > 0)
