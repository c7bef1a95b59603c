"""Kernels that choose among a session's flows; see docs/internals/flows.md.

The last piece of a cut command leaves first. After a MATCH, the policy's order of a chain does not
depend on which piece arrives first.
"""

from __future__ import annotations

from host_driver.command_queue._response_kernels import credit_at, job_at, result_at
from host_driver.command_queue._spread_kernels import note_answered, rule_at
from host_driver.command_queue.records import (
    MOST_SPREAD_KEYS,
    Credit,
    Flow,
    Job,
    Queue,
    SpreadRule,
)
from kvlane.capsule import KeyStatus, Opcode
from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native._clock_kernels import monotonic_ns
from kvlane.kernels.native.rawmem import accessor, bytes_at, words_at
from kvlane.kernels.native.records import NULL, Address
from kvlane.limits import KEY_BYTES

PIECE_BYTES = 1 << 20
"""A command of fewer bytes takes the first flow, and no command is cut into smaller pieces."""
_HASH_BITS = 29

_flow_at = accessor(Flow)


@kernel
def flow_at(queue: Queue, row: int) -> Flow:
    """Return a flow; the oldest has row 0."""
    check(0 <= row < queue.flow_count)
    return _flow_at(Address(words_at(queue.flows, queue.flow_count)[row]), 0)


@kernel
def bytes_of(job: Job, start: int, stop: int) -> int:
    """Return the room of a STORE's or RETRIEVE's blocks, and 0 for other commands."""
    nbytes = 0
    if job.opcode == Opcode.STORE.value or job.opcode == Opcode.RETRIEVE.value:
        lengths = words_at(job.lengths, stop)
        for index in range(start, stop):
            nbytes += int(lengths[index])
    return nbytes


@kernel
def load_of(queue: Queue, qp: int) -> int:
    """Return the bytes of a flow's large commands that are not answered."""
    nbytes = 0
    for index in range(queue.depth):
        credit = credit_at(queue.credits, index)
        if credit.job != NULL and credit.qp == qp:
            nbytes += credit.room_bytes
    return nbytes


@kernel
def least_loaded(queue: Queue) -> int:
    """Return the queue pair of the further flow with the lowest load, or else of the first."""
    best, lowest = int(queue.qp), -1
    for row in range(1, queue.flow_count):
        qp = int(flow_at(queue, row).qp)
        load = load_of(queue, qp)
        if lowest < 0 or load < lowest:
            best, lowest = qp, load
    return best


@kernel
def row_of(queue: Queue, qp_num: int) -> int:
    """Return the row of a completion's flow, or -1 if that has been closed."""
    for row in range(queue.flow_count):
        if flow_at(queue, row).qp_num == qp_num or not queue.may_spread:
            return row
    return -1


@kernel
def _repeats_key(queue: Queue, keys: Address[bytes], count: int) -> bool:
    """Whether two keys have the same hash. A false alarm only keeps a call on one flow."""
    check(0 < count <= MOST_SPREAD_KEYS)
    octets, hashes = bytes_at(keys, KEY_BYTES * count), words_at(queue.hashes, 2 * count)
    hashes[:] = -1
    mask = (1 << _HASH_BITS) - 1
    for key in range(count):
        low, high = 0, 0
        for index in range(KEY_BYTES * key, KEY_BYTES * (key + 1), 2):
            part = int(octets[index]) << 8 | int(octets[index + 1])
            low, high = (low * 92_821 + part) & mask, (high * 486_187 + part) & mask
        hashed = high << _HASH_BITS | low
        slot = (low * 331_804_471 & mask) * 2 * count >> _HASH_BITS
        while hashes[slot] >= 0:
            if hashes[slot] == hashed:
                return True
            slot = (slot + 1) % (2 * count)
        hashes[slot] = hashed
    return False


@kernel
def _needs_order(queue: Queue, job: Job) -> bool:
    """Whether a command must not overtake others: the first of two equal keys is stored."""
    if job.opcode != Opcode.STORE.value:
        return False
    keys, count = job.call_keys, int(job.call_key_count)
    if keys == NULL:
        keys, count = job.keys, int(words_at(job.spans, 2 * job.span_count)[2 * job.span_count - 1])
    return count > MOST_SPREAD_KEYS or _repeats_key(queue, keys, count)


@kernel
def rule_for(queue: Queue, job: Job) -> Address[SpreadRule]:
    """Return the rule of a STORE or RETRIEVE. Each has its own, as a link's directions differ."""
    return queue.store_rule if job.opcode == Opcode.STORE.value else queue.retrieve_rule


@kernel
def pieces_for(queue: Queue, job: Job, nbytes: int) -> int:
    """Return the number of a large command's pieces on further flows, or 0 if it takes the first.

    Each flow gets about two of all pieces in flight. Some credits are left to lookups, and by
    STOREs, which may wait for room, also to RETRIEVEs.
    """
    rule = rule_at(rule_for(queue, job), 0)
    open_bytes, flows = int(rule.open_bytes) + nbytes, int(queue.flow_count) - 1
    if not (rule.spreads or queue.always_spreads) or open_bytes < 2 * PIECE_BYTES:
        return 0
    queue.wants_flows = 1
    queue.needs_look |= queue.may_open_flows
    if flows == 0 or _needs_order(queue, job):
        return 0
    spare = queue.free_count - queue.depth // (2 if job.opcode == Opcode.STORE.value else 4)
    return max(min(flows, 2 * flows * nbytes // open_bytes, nbytes // PIECE_BYTES, spare), 1)


@kernel
def start_of_last_piece(job: Job, start: int, stop: int, pieces: int) -> int:
    """Divide keys into at most so many pieces of about equal bytes; return the last one's start."""
    if pieces == 1:
        return start
    lengths, first = words_at(job.lengths, stop), stop - 1
    missing = bytes_of(job, start, stop) // pieces - int(lengths[first])
    while first > start and 2 * missing >= lengths[first - 1]:
        first -= 1
        missing -= int(lengths[first])
    return first


@kernel
def note_answer(queue: Queue, credit: Credit) -> None:
    """Tell a large command's rule the bytes that it has moved."""
    job, moved = job_at(credit.job, 0), 0
    lengths = words_at(job.lengths, credit.stop)
    for index in range(credit.start, credit.stop):
        result = result_at(job.results, index)
        if result.status == KeyStatus.OK.value:
            moved += int(lengths[index]) if job.opcode == Opcode.STORE.value else int(result.length)
    now_ns = monotonic_ns(queue.clock)
    note_answered(rule_for(queue, job), now_ns, credit.room_bytes, moved, queue.flow_count)
