"""The sender's loop: it drives a software NIC and answers wants, without the interpreter."""

from __future__ import annotations

from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache import _shared_store_kernels as store_kernels
from dpu_agent.cache._age_kernels import stamps_at, wall_stored_s_of
from dpu_agent.cache._demotion_kernels import describe, unpin_held
from dpu_agent.cache._index_kernels import KeyWords
from dpu_agent.cache._room_kernels import StoreArrays
from dpu_agent.cache._slot_kernels import pins_of
from dpu_agent.cache._store_kernels import slot_offset
from dpu_agent.cache.policy.base import SlotArray
from dpu_agent.cache.stamps import StampsRecord
from dpu_agent.cluster.protocol.limits import SEARCH_FETCHES, WANT_KEYS, WANTS
from dpu_agent.data._capsule_kernels import KEY_WORDS, RESULT, Result
from dpu_agent.data.remote.wants import FIRST_WANT_ID, WANT_BYTES, WANT_HEADER_BYTES, WANT_MAGIC
from dpu_agent.data.state import RESPONSE_BYTES
from kvlane.capsule import HEADER_BYTES, CommandFlags, CommandStatus, KeyStatus, Opcode
from kvlane.kernels._header_kernels import (
    ResponseHeader,
    descriptor_at,
    is_malformed_response,
    response_at,
    write_header,
)
from kvlane.kernels.jit import CHECKS, check, kernel
from kvlane.kernels.native._clock_kernels import SCRATCH_WORDS, monotonic_ns
from kvlane.kernels.native.atomics import load_acquire
from kvlane.kernels.native.rawmem import (
    accessor,
    copy,
    copy_elements,
    stack_words,
    table_accessor,
    words_at,
)
from kvlane.kernels.native.records import Address, dtype_of, field
from kvlane.limits import KEY_BYTES, MAX_CAPSULE_BYTES
from kvlane.transport.verbs import _call_kernels as verbs
from kvlane.transport.verbs.calls import FAULT, PostResult, VerbCalls
from kvlane.transport.verbs.enums import SendFlags, WcOpcode, WcStatus, WrOpcode
from kvlane.transport.verbs.records import WC, RecvWr, SendWr, Wc

MOST_SESSIONS = 256
POLL_BATCH = 64
CAPSULES = SEARCH_FETCHES + WANTS
"""Capsule buffers of a session: first those of searches, then one for each want."""
RECEIVES = CAPSULES + WANTS
"""Receive buffers, behind the capsules: for each command's response, and for each want."""
RECEIVES_AT = CAPSULES * MAX_CAPSULE_BYTES
SESSION_BYTES = RECEIVES_AT + RECEIVES * RESPONSE_BYTES
ROW_BITS, INDEX_BITS = 8, 12
"""A ``wr_id`` has the session's number, then its index among the PEER records, then the row."""
PROMOTING = -1
assert MOST_SESSIONS <= 1 << INDEX_BITS
assert WANT_BYTES <= RESPONSE_BYTES


class Sender:
    """The state of the sender's loop."""

    interrupt: int  # 1 = another thread wants the loop to return
    cq: int
    completions: Address[Wc]  # POLL_BATCH of them
    send: Address[SendWr]
    receive: Address[RecvWr]
    peers: Address[Peer]  # at most MOST_SESSIONS of them
    stamps: Address[StampsRecord]
    sent_blocks: int
    has_tiers: int
    is_restricted: int  # 1 = Python chooses the blocks of every want
    has_cold_wants: int  # 1 = some want has cold_keys


class Peer:
    """A session with an agent that reads blocks from here."""

    number: int  # 0 = the record is free
    qp: int
    session: int
    buffers: Address[bytes]  # SESSION_BYTES
    lkey: int
    slots_addr: int  # as the other agent names the slots
    slots_rkey: int
    pins: Address[int]  # WANT_KEYS slot numbers for each want
    pin_counts: NDArray[np.int64] = field(("i8", WANTS))
    wanted_at: NDArray[np.int64] = field(("i8", WANTS))  # 0 = the row has no want
    # The keys that lie in the row's capsule for Python; then PROMOTING until it answers.
    cold_keys: NDArray[np.int64] = field(("i8", WANTS))


SENDER = dtype_of(Sender)
PEER = dtype_of(Peer)
_sender_at, _peer_at, _wc_at = accessor(Sender), accessor(Peer), accessor(Wc)
_send_at, _receive_at = accessor(SendWr), accessor(RecvWr)
_results_at = table_accessor(Result)
_RESULT_BYTES, _WC_BYTES = RESULT.itemsize, WC.itemsize
_OK, _POSTED, _LOW = int(KeyStatus.OK), int(PostResult.POSTED), 0xFFFFFFFF
_STORE = int(Opcode.STORE), int(CommandFlags.CHECKSUM), 0
_EXIST = int(Opcode.EXIST), 0, 0
_SIGNALED = int(SendFlags.SIGNALED)


class Sending(NamedTuple):
    """The argument through which kernels reach the sender's state."""

    store: StoreArrays
    calls: VerbCalls
    sender: Address[Sender]


@kernel
def _work_id(peer: Peer, index: int, row: int) -> int:
    check(0 <= index < MOST_SESSIONS and 0 <= row < 1 << ROW_BITS)
    return int((peer.number << INDEX_BITS | index) << ROW_BITS | row)


@kernel
def post_receive(sending: Sending, index: int, row: int) -> bool:
    """Post one receive buffer of a session; return False if the NIC refuses it."""
    sender = _sender_at(sending.sender, 0)
    peer, request = _peer_at(sender.peers, index), _receive_at(sender.receive, 0)
    request.wr_id, request.lkey = _work_id(peer, index, row), peer.lkey
    check(peer.number != 0 and row < RECEIVES)
    request.local_addr = peer.buffers + RECEIVES_AT + row * RESPONSE_BYTES
    request.length = RESPONSE_BYTES
    return verbs.post_recv(sending.calls, peer.qp, sender.receive, 1) == _POSTED


@kernel
def post_command(sending: Sending, index: int, row: int, keys: KeyWords, slots: SlotArray) -> bool:
    """Post a STORE of pinned slots, or an EXIST if there are none; False if the NIC refuses it."""
    sender, store = _sender_at(sending.sender, 0), sending.store
    peer, request = _peer_at(sender.peers, index), _send_at(sender.send, 0)
    check(peer.number != 0 and 0 <= row < CAPSULES)
    check(len(keys) > 0 and len(slots) in (0, len(keys)))
    buffer, keys_bytes = peer.buffers + row * MAX_CAPSULE_BYTES, len(keys) * KEY_BYTES
    command_id = row if row < SEARCH_FETCHES else FIRST_WANT_ID + row - SEARCH_FETCHES
    kind = _STORE if len(slots) else _EXIST
    nbytes = write_header(buffer, kind, command_id, peer.session, len(keys), len(slots))
    check(nbytes <= MAX_CAPSULE_BYTES)
    copy(buffer + HEADER_BYTES, Address(keys.ctypes.data), keys_bytes)
    for i in range(len(slots)):
        descriptor, block = descriptor_at(buffer + HEADER_BYTES + keys_bytes, i), slots[i]
        check(block >= 0 and pins_of(store.table, block) > 0)  # so its bytes stay during the READ
        descriptor.addr = peer.slots_addr + slot_offset(store, block)
        descriptor.rkey, descriptor.length = peer.slots_rkey, store.table[block].length
        descriptor.checksum = store.table[block].checksum
        descriptor.reserved = wall_stored_s_of(stamps_at(sender.stamps, 0), block)
    request.wr_id, request.lkey = _work_id(peer, index, row), peer.lkey
    request.opcode, request.send_flags = WrOpcode.SEND.value, _SIGNALED
    request.local_addr, request.length = buffer, nbytes
    return verbs.post_send(sending.calls, peer.qp, sender.send, 1) == _POSTED


@kernel
def _pins_of(peer: Peer, row: int) -> SlotArray:
    check(0 <= row < WANTS and 0 <= peer.pin_counts[row] <= WANT_KEYS)
    slots: SlotArray = words_at(peer.pins + 8 * row * WANT_KEYS, peer.pin_counts[row])
    return slots


@kernel
def _unpin(store: StoreArrays, slots: SlotArray) -> None:
    pinned = slots[slots >= 0]
    if CHECKS:
        for slot in pinned:
            check(pins_of(store.table, slot) > 0)
    unpin_held(store, pinned, describe(store, pinned).generations, False)


@kernel
def _drop_want(store: StoreArrays, peer: Peer, row: int) -> None:
    _unpin(store, _pins_of(peer, row))
    peer.pin_counts[row] = peer.wanted_at[row] = peer.cold_keys[row] = 0


@kernel
def assign(sending: Sending, index: int, number: int) -> None:
    """Give a PEER record to a session, or to none for 0. Its former queue pair must be closed."""
    peer = _peer_at(_sender_at(sending.sender, 0).peers, index)
    check((peer.number == 0) != (number == 0))
    for row in range(WANTS):
        check(peer.number != 0 or (peer.pin_counts[row] == 0 and peer.wanted_at[row] == 0))
        _drop_want(sending.store, peer, row)
    peer.number = number


@kernel
def _count_present(store: StoreArrays, keys: KeyWords) -> int:
    """Move the keys that the store has to the front, and count them."""
    statuses, count = store_kernels.exist(store, keys), 0
    for i in range(len(keys)):
        if statuses[i] == _OK:
            copy_elements(keys[count], keys[i])
            count += 1
    return count


@kernel
def answer_want(sending: Sending, index: int, row: int, keys: KeyWords, now: int) -> bool:
    """Send the wanted blocks that the top tier has; False if the NIC refuses. ``keys`` change."""
    peer, count = _peer_at(_sender_at(sending.sender, 0).peers, index), 0
    check(0 < len(keys) <= WANT_KEYS)
    slots = store_kernels.pin(sending.store, keys[: _count_present(sending.store, keys)], now)
    for i in range(len(slots)):
        if slots[i] >= 0:
            copy_elements(keys[count], keys[i])
            slots[count] = slots[i]
            count += 1
    peer.pin_counts[row] = count
    copy_elements(_pins_of(peer, row), slots[:count])
    return post_command(sending, index, SEARCH_FETCHES + row, keys[: max(count, 1)], slots[:count])


@kernel
def _lacks_any(store: StoreArrays, keys: KeyWords) -> bool:
    statuses = store_kernels.exist(store, keys)
    for i in range(len(keys)):  # noqa: SIM110 - numba compiles no generator
        if statuses[i] != _OK:
            return True
    return False


@kernel
def _take_want(sending: Sending, index: int, message: Address[int], nbytes: int, now: int) -> bool:
    sender = _sender_at(sending.sender, 0)
    peer, header = _peer_at(sender.peers, index), words_at(message, 1)[0]
    row, count = header >> 32 & 0xFFFF, header >> 48
    is_whole = 0 < count <= WANT_KEYS and nbytes == WANT_HEADER_BYTES + count * KEY_BYTES
    if not is_whole or row >= WANTS or peer.wanted_at[row] != 0:
        return False
    keys = words_at(message + WANT_HEADER_BYTES, count * KEY_WORDS).reshape((count, KEY_WORDS))
    peer.wanted_at[row] = now
    if not (sender.is_restricted or (sender.has_tiers and _lacks_any(sending.store, keys))):
        return answer_want(sending, index, row, keys, now)
    capsule_at = peer.buffers + (SEARCH_FETCHES + row) * MAX_CAPSULE_BYTES
    copy(capsule_at, message + WANT_HEADER_BYTES, count * KEY_BYTES)
    peer.cold_keys[row], sender.has_cold_wants = count, 1
    return True


@kernel
def _take_response(
    sending: Sending, index: int, message: Address[ResponseHeader], nbytes: int
) -> bool:
    sender, header = _sender_at(sending.sender, 0), response_at(message, 0)
    if is_malformed_response(message, nbytes) or header.status != CommandStatus.OK.value:
        return False
    peer, row = _peer_at(sender.peers, index), int(header.command_id) - FIRST_WANT_ID
    if not 0 <= row < WANTS or peer.wanted_at[row] == 0 or peer.cold_keys[row] != 0:
        return False
    if nbytes < HEADER_BYTES + peer.pin_counts[row] * _RESULT_BYTES:
        return False
    results = _results_at(message + HEADER_BYTES, peer.pin_counts[row])
    for i in range(len(results)):
        sender.sent_blocks += results[i].status == _OK
    _drop_want(sending.store, peer, row)
    return True


@kernel
def _take(sending: Sending, completion: Wc, now: int) -> bool:
    """Handle a completion; return False for a failure and for the response of a search's STORE."""
    index, row = completion.wr_id >> ROW_BITS & (1 << INDEX_BITS) - 1, completion.wr_id & 0xFF
    peer = _peer_at(_sender_at(sending.sender, 0).peers, index)
    if completion.wr_id != _work_id(peer, index, row):
        return True  # flushed by a queue pair that is gone
    if completion.status != WcStatus.SUCCESS.value or completion.opcode != WcOpcode.RECV.value:
        return bool(completion.status == WcStatus.SUCCESS.value)
    check(peer.number != 0 and row < RECEIVES)
    message, nbytes = peer.buffers + RECEIVES_AT + row * RESPONSE_BYTES, int(completion.byte_len)
    if words_at(message, 1)[0] & _LOW == WANT_MAGIC:
        is_taken = _take_want(sending, index, message, nbytes, now)
    else:
        is_taken = _take_response(sending, index, message, nbytes)
    return is_taken and post_receive(sending, index, row)


@kernel
def serve(sending: Sending, limit_ns: int, wake_fd: int) -> int:
    """Answer wants until Python has work or the limit has passed.

    Return the number of completions that are left for Python, or ``FAULT``.
    """
    sender, calls = _sender_at(sending.sender, 0), sending.calls
    clock = stack_words(SCRATCH_WORDS)
    start = now = monotonic_ns(Address(clock.ctypes.data))
    while now - start < limit_ns:
        worked, left = verbs.progress(calls, now), 0
        count = verbs.poll_cq(calls, sender.cq, sender.completions, POLL_BATCH)
        if worked == FAULT or count == FAULT:
            return FAULT
        check(0 <= count <= POLL_BATCH)
        for i in range(count):
            if not _take(sending, _wc_at(sender.completions, i), now):
                first = sender.completions
                copy(first + left * _WC_BYTES, first + i * _WC_BYTES, _WC_BYTES)
                left += 1
        has_work = left != 0 or sender.has_cold_wants != 0
        if has_work or load_acquire(sending.sender) != 0 or verbs.is_wanted(calls):
            return left
        is_idle = worked == 0 and count == 0
        if is_idle and verbs.sleep(calls, limit_ns - (now - start), wake_fd, True) == FAULT:
            return FAULT
        now = monotonic_ns(Address(clock.ctypes.data))
    return 0
