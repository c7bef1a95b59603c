"""The steps of an NVMe command from its arrival to its answer. All need the lock of its bridge.

A lane runs valid Stores, Retrieves, Exists and Deletes. Python gets all other commands.
"""

from __future__ import annotations

from dpu_agent.config.nvmeof import MAX_NAMESPACES
from dpu_agent.data._capsule_kernels import offsets
from dpu_agent.nvmeof import wire
from dpu_agent.nvmeof.data import _member_kernels as member
from dpu_agent.nvmeof.data import _queue_kernels as queues
from dpu_agent.nvmeof.data import _value_kernels as values
from dpu_agent.nvmeof.data._queue_kernels import entry_of
from dpu_agent.nvmeof.data.records import (
    COMMAND,
    TURN_COUNT,
    Bridge,
    Command,
    Phase,
    Queue,
    Session,
    State,
    Target,
    controller_at,
    queue_at,
    session_at,
    target_at,
)
from dpu_agent.nvmeof.limits import (
    CONTROLLER_BUFFER_BYTES,
    IN_CAPSULE_BYTES,
    MAX_NVME_KEY_BYTES,
    MAX_VALUE_BYTES,
)
from dpu_agent.nvmeof.wire import Kv, Status
from kvlane.kernels.jit import CHECKS, check, kernel
from kvlane.kernels.native.atomics import fetch_add, load_acquire, store_release
from kvlane.kernels.native.rawmem import accessor, words_at
from kvlane.kernels.native.records import NULL, Address
from kvlane.transport.verbs.records import RecvWr

_LOW_HALF = 0xFFFFFFFF
_BOTH_CONDITIONS = wire.ONLY_IF_PRESENT | wire.ONLY_IF_ABSENT
(_ZERO_AT,) = offsets(COMMAND, "zero")
_SERVED_AT = 8
_HELD_ELSEWHERE = int(State.UNBUFFERED), int(State.RECEIVING), int(State.WITH_MEMBER)
COMPLETION_WORDS = 3
receive_at = accessor(RecvWr)


@kernel
def complete(bridge: Bridge, work_id: int, nbytes: int, status: int) -> None:
    """Queue a completion for the lane, which has made the ring large enough."""
    check(bridge.completion_tail - bridge.completion_head < bridge.completion_room)
    position = bridge.completion_tail % bridge.completion_room
    words = words_at(bridge.completions + position * 8 * COMPLETION_WORDS, COMPLETION_WORDS)
    words[0], words[1], words[2] = work_id, nbytes, status
    bridge.completion_tail += 1


@kernel
def next_receive(session: Session) -> RecvWr:
    """Take a buffer for a capsule from a session that has one."""
    check(0 < session.receive_tail - session.receive_head <= session.receive_room)
    session.receive_head += 1
    return receive_at(session.receives, (session.receive_head - 1) % session.receive_room)


@kernel
def _payload_bytes(command: Command) -> int:
    """Return the length of a Store's value or of a Retrieve's buffer, and else 0."""
    opcode, nbytes = entry_of(command)[0] & 0xFF, entry_of(command)[5] & _LOW_HALF
    if opcode == Kv.RETRIEVE.value:
        return int(min(nbytes, MAX_VALUE_BYTES))
    return int(nbytes if opcode == Kv.STORE.value else 0)


@kernel
def _has_span(queue: Queue, command: Command, nbytes: int) -> bool:
    """Return whether the SGL descriptor describes so many bytes (TCP 3.3.2, RDMA 3.4)."""
    entry = entry_of(command)
    kind, length = entry[4] >> 56 & 0xFF, entry[4] & _LOW_HALF
    if queue.is_rdma:
        return kind in (wire.KEYED, wire.KEYED_INVALIDATING) and length & 0xFFFFFF >= nbytes
    if kind == wire.IN_CAPSULE and entry[0] & 0xFF == Kv.STORE.value:
        return bool(length >= nbytes and 0 <= entry[3] <= command.inline_bytes - length)
    return bool(kind == wire.BY_TRANSPORT and length >= nbytes)


@kernel
def _is_common(target: Target, queue: Queue, command: Command) -> bool:
    entry, nbytes = entry_of(command), _payload_bytes(command)
    opcode, options = entry[0] & 0xFF, entry[5] >> 32
    if command.is_damaged or entry[0] >> 8 & wire.FUSED_AND_POINTER_BITS != wire.USES_SGL:
        return False
    if not 0 < options & 0xFF <= MAX_NVME_KEY_BYTES:
        return False
    if nbytes and not _has_span(queue, command, nbytes):
        return False
    if opcode == Kv.STORE.value:
        return bool(nbytes <= target.value_bytes and options & _BOTH_CONDITIONS != _BOTH_CONDITIONS)
    if opcode == Kv.DELETE.value:
        return bool(target.takes_delete)
    return opcode in (Kv.RETRIEVE.value, Kv.EXIST.value)


@kernel
def _admit(bridge: Bridge, queue: Queue, command: Command) -> bool:
    """Give a common command its session, if Python has opened that already."""
    nsid = entry_of(command)[0] >> 32 & _LOW_HALF
    if not queue.is_ready or nsid > MAX_NAMESPACES:
        return False
    command.session = Address(load_acquire(queue.sessions + 8 * nsid))
    if command.session == NULL or not _is_common(target_at(bridge.target, 0), queue, command):
        return False
    controller = controller_at(queue.controller, 0)
    controller.heard_at = bridge.now
    return bool(controller.is_enabled)


@kernel
def _is_inline(command: Command) -> bool:
    return bool(entry_of(command)[4] >> 56 & 0xFF == wire.IN_CAPSULE)


@kernel
def _find_buffer(bridge: Bridge, queue: Queue, command: Command) -> None:
    """Give a command the memory for its value, unless its controller has too much already."""
    check(command.buffer == NULL and command.buffer_bytes == 0)
    nbytes = command.payload_bytes = _payload_bytes(command)
    if entry_of(command)[0] & 0xFF != Kv.RETRIEVE.value and (nbytes == 0 or _is_inline(command)):
        command.payload = command.address + _ZERO_AT
        if nbytes:
            check(0 <= entry_of(command)[3] <= command.inline_bytes - nbytes)  # as admitted
            command.payload = command.inline + entry_of(command)[3]
        command.state = State.FETCHED.value
        return
    size, used = IN_CAPSULE_BYTES, queue.controller + queues.BUFFER_BYTES
    while size < nbytes:
        size *= 2
    if load_acquire(used) >= CONTROLLER_BUFFER_BYTES:
        return
    fetch_add(used, size)
    command.buffer_bytes, command.state = size, State.UNBUFFERED.value
    stock = queues.stock_of(bridge, queue, size)
    if stock.idle:
        command.buffer = queues.take_buffer(stock)
        command.lkey, command.state = words_at(command.buffer, 2)[1], State.BUFFERED.value


@kernel
def _prepare(bridge: Bridge, queue: Queue, command: Command) -> None:
    """Bring a command up to its ticket. A Store's whole value comes first, so that a host that
    stalls holds no key and no room of the store."""
    if command.state <= State.BUFFERED.value and queue.phase != Phase.OPEN.value:
        command.state = State.ENDED.value
    if command.state == State.ARRIVED.value and _admit(bridge, queue, command):
        command.state = State.ADMITTED.value
    if command.state == State.ADMITTED.value:
        _find_buffer(bridge, queue, command)
    if command.state == State.BUFFERED.value:
        check(command.buffer != NULL and command.payload_bytes <= command.buffer_bytes)
        is_store = entry_of(command)[0] & 0xFF == Kv.STORE.value
        command.payload = Address(command.buffer)
        command.state = State.ASKING.value if is_store else State.FETCHED.value
    if command.state == State.FETCHED.value and command.is_damaged:  # TCP 3.5
        command.status, command.payload_bytes = Status.TRANSIENT_TRANSPORT_ERROR.value, 0
        command.state = State.ANSWERING.value
    if command.state == State.FETCHED.value:
        session = session_at(command.session, 0)
        hashed = values.derive_keys(command, session.places, target_at(bridge.target, 0).aes)
        command.turn = session.turns + 16 * (hashed & (TURN_COUNT - 1))
        command.ticket, command.state = fetch_add(command.turn, 1), State.QUEUED.value


@kernel
def _end_turn(target: Target, command: Command, session: Session) -> None:
    check(command.is_storing == 0)
    if CHECKS:
        check(load_acquire(command.turn + _SERVED_AT) == command.ticket)
    store_release(command.turn + _SERVED_AT, command.ticket + 1)
    if load_acquire(command.turn) != command.ticket + 1:
        for bridge in words_at(target.bridges, target.lane_count):
            if load_acquire(bridge + queues.WAITING) != 0:
                queues.rouse(bridge)
    if not session.is_open:
        command.state = State.ENDED.value
        return
    check(session.credit_count < session.receive_room)
    check(words_at(session.awaited, session.receive_room)[command.credit] == 0)
    words_at(session.credits + 8 * session.credit_count, 1)[0] = command.credit
    session.credit_count += 1
    if command.status != 0:
        command.result = 0
    command.payload_bytes = min(command.payload_bytes, command.result)
    command.state = State.ANSWERING.value


@kernel
def _refusals_of(target: Target) -> int:
    return int(words_at(target.refusals, 1)[0]) if target.refusals else 0


@kernel
def _run_in_turn(bridge: Bridge, command: Command) -> None:
    """Take a command's next step, once the earlier commands of its key have ended."""
    target, session = target_at(bridge.target, 0), session_at(command.session, 0)
    check(session.bridge == bridge.address)
    check(command.state != State.IN_LANE.value or not session.is_open)
    if CHECKS:  # a command keeps its turn from its first step to its last
        ahead = command.ticket - load_acquire(command.turn + _SERVED_AT)
        check(ahead == 0 or (ahead > 0 and command.state == State.QUEUED.value))
        check(command.ticket < load_acquire(command.turn))
    if load_acquire(command.turn + _SERVED_AT) != command.ticket:
        return
    if not session.is_open and command.is_storing:
        member.finish_store(command, Status.INTERNAL_ERROR.value)
    elif not session.is_open:
        command.step = values.Step.DONE.value
    elif command.state == State.QUEUED.value:
        if session.credit_count == 0:
            return
        check(0 < session.credit_count <= session.receive_room)
        session.credit_count -= 1
        command.credit = words_at(session.credits + 8 * session.credit_count, 1)[0]
        command.refusals = _refusals_of(target)
        member.begin(command) if session.order else values.begin(command)
    elif command.state == State.RESPONDED.value and session.order:
        member.go_on(command, session.order, bridge.now)
    elif command.state == State.RESPONDED.value:
        values.go_on(command, target.has_files)
        if _refusals_of(target) != command.refusals:
            values.blame_lack_of_room(command)
    command.state = State.SUBMITTING.value
    if command.step == values.Step.DONE.value:
        _end_turn(target, command, session)
    elif command.step >= values.FIRST_MEMBER_STEP:
        command.state = State.WITH_MEMBER.value
    elif session.receive_head < session.receive_tail:
        receive = next_receive(session)
        check(0 <= command.credit < session.receive_room)
        check(words_at(session.awaited + 8 * command.credit, 1)[0] == 0)  # no other has its id
        words_at(session.awaited + 8 * command.credit, 1)[0] = command.address
        nbytes = values.write_capsule(command, session, receive.local_addr)
        check(nbytes <= receive.length)
        complete(bridge, receive.wr_id, nbytes, 0)
        command.state = State.IN_LANE.value


@kernel
def advance(bridge: Bridge, command: Command) -> bool:
    """Take a command as far as it can go, and put it where it waits; return whether it moved."""
    queue, before = queue_at(command.queue, 0), command.state
    check(queue.bridge == bridge.address and queue.open > 0)
    check(before != State.FREE.value and before not in _HELD_ELSEWHERE)
    if not command.is_pythons:
        _prepare(bridge, queue, command)
    if State.QUEUED.value <= command.state <= State.RESPONDED.value:
        _run_in_turn(bridge, command)
    state = command.state
    if state in (State.ARRIVED.value, State.UNBUFFERED.value, State.WITH_MEMBER.value):
        command.is_pythons = state == State.ARRIVED.value
        queues.pass_to_python(bridge, command)
    elif state in (State.ASKING.value, State.ANSWERING.value):
        queues.send_later(bridge, queue, command)
    elif state >= State.ANSWERED.value:
        queues.release(bridge, queue, command)
    elif state != State.IN_LANE.value:
        queues.push(bridge.address + queues.WAITING, command)
        return bool(state != before)
    return True
