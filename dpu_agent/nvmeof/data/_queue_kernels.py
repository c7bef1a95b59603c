"""A queue's commands on their lists, their buffers, and the closing of a queue.

All but ``rouse``, ``want_python`` and the lists' own functions need the lock of the queue's bridge.
"""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from dpu_agent.data._capsule_kernels import offsets
from dpu_agent.nvmeof.data import records
from dpu_agent.nvmeof.data.records import (
    BRIDGE,
    COMMAND_BYTES,
    COMMAND_COUNT,
    ENTRY_AT,
    GREETING,
    QUEUE,
    ROW_COUNT,
    SIZE_COUNT,
    Bridge,
    Cause,
    Command,
    Phase,
    Queue,
    State,
    Stock,
    Target,
    bridge_at,
    command_at,
    stock_at,
    target_at,
)
from dpu_agent.nvmeof.limits import IN_CAPSULE_BYTES
from dpu_agent.nvmeof.wire import COMMAND, DO_NOT_RETRY, MAY_PASS
from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native._eventfd_kernels import ring
from kvlane.kernels.native.atomics import fetch_add, full_fence, load_acquire, store_release
from kvlane.kernels.native.rawmem import copy, keep, stack_words, words_at
from kvlane.kernels.native.records import NULL, Address

RESPONDED, WAITING, READY, PASSED = offsets(BRIDGE, "responded waiting ready passed")
FREE, OUTGOING, POSTED, _PHASE = offsets(QUEUE, "free outgoing posted phase")
HAS_NEWS, IS_ASLEEP = offsets(BRIDGE, "has_news is_asleep")
(IS_PYTHON_WANTED,) = offsets(records.TARGET, "is_python_wanted")
(BUFFER_BYTES,) = offsets(records.CONTROLLER, "buffer_bytes")
ENTRY_BYTES = COMMAND.size
_WITH_TRANSPORT = int(State.ASKING), int(State.RECEIVING), int(State.ANSWERING)
_MAY_PASS = tuple(sorted(map(int, MAY_PASS)))


@kernel
def push(ends: Address[int], command: Command) -> None:
    """Append a command to the list at ``ends``."""
    words = words_at(ends, 2)
    check(command.state != State.FREE.value or command.index == GREETING)
    command.next = NULL
    if words[0] == 0:
        words[0] = command.address
    else:
        command_at(words[1], 0).next = command.address
    words[1] = command.address


@kernel
def pop(ends: Address[int]) -> Command:
    """Remove and return the first command of a list that has one."""
    words = words_at(ends, 2)
    check(words[0] != 0)
    command = command_at(words[0], 0)
    check(command.next != command.address)  # it was pushed once
    words[0] = command.next
    return command


@kernel
def rouse(bridge: Address[Bridge]) -> None:
    """Make a lane take another turn. Its sleep sets ``is_asleep`` and then reads ``has_news``."""
    store_release(bridge + HAS_NEWS, 1)
    full_fence()
    if load_acquire(bridge + IS_ASLEEP) != 0:
        word = stack_words(1)
        ring(bridge_at(bridge, 0).bell, word.ctypes.data)
        keep(word)


@kernel
def want_python(target: Address[Target]) -> None:
    """Have the first lane call Python."""
    store_release(target + IS_PYTHON_WANTED, 1)
    rouse(target_at(target, 0).first)


@kernel
def pass_to_python(bridge: Bridge, command: Command) -> None:
    """Give a command to Python, until that resumes it."""
    push(bridge.address + PASSED, command)
    want_python(bridge.target)


@kernel
def entry_of(command: Command) -> NDArray[np.int64]:
    """Return the submission queue entry as eight words."""
    entry: NDArray[np.int64] = words_at(command.address + ENTRY_AT, ENTRY_BYTES // 8)
    return entry


@kernel
def row_of(queue: Queue, index: int) -> Command:
    """Return one of a queue's rows."""
    check(0 <= index < ROW_COUNT)
    return command_at(queue.commands + index * COMMAND_BYTES, 0)


@kernel
def is_full(queue: Queue) -> bool:
    """Whether the host has overrun the queue. An answer counts until it is known to be sent.

    Over RDMA that takes an acknowledgement, which may be lost although the host has the answer.
    """
    unacknowledged = records.POSTED if queue.is_rdma else 0
    return bool(queue.open >= min(2 * queue.entries + unacknowledged, COMMAND_COUNT))


@kernel
def arrive(queue: Queue, entry: Address[bytes]) -> Command:
    """Begin a command of a queue that is not full."""
    check(queue.phase == Phase.OPEN.value and queue.open < COMMAND_COUNT)
    command = pop(queue.address + FREE)
    check(command.state == State.FREE.value and command.queue == queue.address)
    check(command.buffer == NULL and command.buffer_bytes == 0)
    copy(command.address + ENTRY_AT, entry, ENTRY_BYTES)
    command.state = State.ARRIVED.value
    command.is_pythons = command.is_storing = command.is_damaged = command.inline_bytes = 0
    command.payload_bytes = command.status = command.result = 0
    queue.open += 1
    queue.taken += 1
    push(queue.bridge + READY, command)
    return command


@kernel
def hand_on(queue: Queue, command: Command, state: int) -> None:
    """Give a command that the transport is done with to the one who runs it."""
    check(command.queue == queue.address)
    check(command.state in _WITH_TRANSPORT or command.index == GREETING)
    command.state = state
    if command.index >= COMMAND_COUNT:
        return
    if command.is_pythons:
        pass_to_python(bridge_at(queue.bridge, 0), command)
    else:
        push(queue.bridge + READY, command)


@kernel
def send_later(bridge: Bridge, queue: Queue, command: Command) -> None:
    """Queue a command's answer, or its request for data."""
    check(command.queue == queue.address and queue.bridge == bridge.address)
    check(command.state != State.ASKING.value or command.payload_bytes > 0)
    check(command.payload_bytes == 0 or command.payload != NULL)
    command.head_bytes = command.moved_bytes = 0
    if queue.phase != Phase.OPEN.value:
        hand_on(queue, command, State.CUT_OFF.value)
        return
    if command.state == State.ANSWERING.value and command.status != 0:
        if command.status in _MAY_PASS:
            bridge.failed_commands += 1
        else:
            command.status |= DO_NOT_RETRY
    push(queue.address + OUTGOING, command)
    if queue.is_rdma:
        queue.is_due = 1
        rouse(target_at(bridge.target, 0).first)


@kernel
def write_completion(queue: Queue, command: Command, address: Address[int]) -> None:
    """Write a command's completion queue entry (Base 3.3.3.2)."""
    words, command_id = words_at(address, 2), entry_of(command)[0] >> 16 & 0xFFFF
    check(command.state == State.ANSWERING.value and 0 <= command.status < 2 * DO_NOT_RETRY)
    words[0] = command.result
    words[1] = queue.taken % queue.entries | queue.number << 16 | command_id << 32
    words[1] |= command.status << 49


@kernel
def stock_of(bridge: Bridge, queue: Queue, buffer_bytes: int) -> Stock:
    """Return the idle buffers of a size. Those for RDMA are registered."""
    index = 0
    while IN_CAPSULE_BYTES << index < buffer_bytes:
        index += 1
    check(index < SIZE_COUNT and IN_CAPSULE_BYTES << index == buffer_bytes)
    return stock_at(bridge.stocks, 2 * index + queue.is_rdma)


@kernel
def take_buffer(stock: Stock) -> Address[int]:
    """Remove the buffer that was used last from a stock that has one."""
    check(stock.idle > 0 and stock.least <= stock.idle)
    buffer = stock.first
    stock.first = words_at(buffer, 1)[0]
    stock.idle -= 1
    check((stock.first == NULL) == (stock.idle == 0))
    stock.least = min(stock.least, stock.idle)
    return Address(buffer)


@kernel
def release(bridge: Bridge, queue: Queue, command: Command) -> None:
    """Free a command's row and its buffer."""
    check(command.state != State.FREE.value and command.index < COMMAND_COUNT)
    check(command.is_storing == 0)  # the member has ended the Store that it began
    check(queue.open > 0 and queue.receiving != command.address)
    if command.buffer != NULL:
        stock, words = stock_of(bridge, queue, command.buffer_bytes), words_at(command.buffer, 2)
        check((stock.first == NULL) == (stock.idle == 0) and stock.first != command.buffer)
        words[0], words[1] = stock.first, command.lkey
        stock.first = command.buffer
        stock.idle += 1
    if command.buffer_bytes != 0:
        lent_bytes = fetch_add(queue.controller + BUFFER_BYTES, -command.buffer_bytes)
        check(lent_bytes >= command.buffer_bytes)
    command.state = State.FREE.value
    command.buffer, command.buffer_bytes = NULL, 0
    command.next, queue.free = queue.free, command.address  # its memory is still in the cache
    queue.open -= 1
    check(queue.open > 0 or queue.asked == 0 or queue.phase != Phase.OPEN.value)
    _tell_closing(queue)


@kernel
def _tell_closing(queue: Queue) -> None:
    if queue.phase != Phase.OPEN.value:
        bridge = bridge_at(queue.bridge, 0)
        queue.phase = Phase.CLOSED.value if queue.open else Phase.IDLE.value
        bridge.has_closings = 1
        want_python(bridge.target)


@kernel
def _cut_off(queue: Queue, ends: Address[int]) -> None:
    while words_at(ends, 1)[0] != 0:
        hand_on(queue, pop(ends), State.CUT_OFF.value)


@kernel
def close(queue: Queue, cause: int, detail: int) -> None:
    """Take no more commands. Answers are forgotten, unless a termination follows them."""
    if queue.phase != Phase.OPEN.value:
        return
    queue.cause, queue.detail = cause, detail
    store_release(queue.address + _PHASE, Phase.CLOSED.value)
    queue.receiving, queue.filled = NULL, 0
    if cause != Cause.FATAL_PDU.value:
        _cut_off(queue, queue.address + OUTGOING)
    for index in range(COMMAND_COUNT):
        if row_of(queue, index).state == State.RECEIVING.value:
            hand_on(queue, row_of(queue, index), State.CUT_OFF.value)
    _tell_closing(queue)


@kernel
def drop(queue: Queue, cause: int) -> None:
    """Close a queue whose transport uses no buffer any more."""
    close(queue, cause, 0)
    _cut_off(queue, queue.address + OUTGOING)
    _cut_off(queue, queue.address + POSTED)
    queue.is_dropped = 1
    _tell_closing(queue)
