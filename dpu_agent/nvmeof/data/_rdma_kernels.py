"""NVMe/RDMA's work requests. The first lane drives the NIC for the queues of all lanes."""

from __future__ import annotations

from dpu_agent.base._ticket_kernels import enter, leave
from dpu_agent.nvmeof.data import _queue_kernels as queues
from dpu_agent.nvmeof.data.records import (
    GREETING,
    HEAD_AT,
    LINK_BITS,
    POSTED,
    SEND_SLOT,
    SLOT_BITS,
    WORK_BYTES,
    Cause,
    Command,
    Phase,
    Queue,
    State,
    Target,
    bridge_at,
    queue_at,
)
from dpu_agent.nvmeof.limits import MAX_QUEUE_ENTRIES
from dpu_agent.nvmeof.wire import COMPLETION
from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native.calls import call
from kvlane.kernels.native.rawmem import accessor, words_at
from kvlane.kernels.native.records import NULL
from kvlane.transport.verbs.calls import FAULT
from kvlane.transport.verbs.enums import SendFlags, WrOpcode
from kvlane.transport.verbs.records import SEND_WR, WC, RecvWr, SendWr, Wc

_BATCH = 64
_REQUESTS_AT = _BATCH * WC.itemsize
assert _REQUESTS_AT + 2 * POSTED * SEND_WR.itemsize <= WORK_BYTES
_COMPLETION_BYTES = COMPLETION.size
_SIGNALED = int(SendFlags.SIGNALED)
_completion_at, _send_at, _receive_at = accessor(Wc), accessor(SendWr), accessor(RecvWr)


@kernel
def _take_command(target: Target, queue: Queue, work_id: int) -> None:
    """Begin a command, and give its receive buffer back before an answer lets the host send."""
    check(work_id & SEND_SLOT < MAX_QUEUE_ENTRIES)
    entry = queue.inbox + (work_id & SEND_SLOT) * queues.ENTRY_BYTES
    queues.arrive(queue, entry)
    receive = _receive_at(target.work + _REQUESTS_AT, 0)
    receive.wr_id, receive.local_addr = work_id, entry
    receive.length, receive.lkey = queues.ENTRY_BYTES, queue.lkey
    if call(target.nic_post_recv, target.nic, queue.qp, target.work + _REQUESTS_AT, 1):
        queues.close(queue, Cause.POSTING.value, 0)


@kernel
def _take_completion(target: Target, queue: Queue, completion: Wc) -> None:
    if completion.status != 0:
        queues.close(queue, Cause.WORK_REQUEST.value, completion.status)
    elif completion.wr_id & SEND_SLOT == SEND_SLOT:
        command = queues.pop(queue.address + queues.POSTED)
        is_fetch = command.state == State.ASKING.value
        queues.hand_on(queue, command, State.FETCHED.value if is_fetch else State.ANSWERED.value)
        queue.posted_count -= 1
        check(queue.posted_count >= 0 and (queue.posted == NULL) == (queue.posted_count == 0))
        queue.is_due = queue.outgoing != NULL
    elif completion.byte_len != queues.ENTRY_BYTES or queues.is_full(queue):
        queues.close(queue, Cause.OVERRUN.value, 0)
    else:
        _take_command(target, queue, completion.wr_id)


@kernel
def poll(target: Target, now: int) -> int:
    """Drive the NIC and take in its completions; return whether there was work, or ``FAULT``."""
    worked = call(target.nic_progress, target.nic, now, 0, 0)
    count = call(target.nic_poll_cq, target.nic, target.cq, target.work, _BATCH)
    if worked == FAULT or count == FAULT:
        return FAULT
    check(0 <= count <= _BATCH)
    for i in range(count):
        completion = _completion_at(target.work, i)
        position = completion.wr_id >> SLOT_BITS & (1 << LINK_BITS) - 1
        address = words_at(target.links, 1 << LINK_BITS)[position]
        if address == 0 or queue_at(address, 0).work_id != completion.wr_id | SEND_SLOT:
            continue  # of a queue pair that is gone
        queue = queue_at(address, 0)
        enter(bridge_at(queue.bridge, 0).gate)
        if queue.phase == Phase.OPEN.value:
            queue.moved_at = now
            _take_completion(target, queue, completion)
        leave(bridge_at(queue.bridge, 0).gate)
        queues.rouse(queue.bridge)
    if not (worked or count):
        return 0
    target.worked_at = now
    return 1


@kernel
def _describe(queue: Queue, command: Command, request: SendWr, opcode: int) -> None:
    """Fill a READ or WRITE of the payload, or the SEND of the completion."""
    entry = queues.entry_of(command)
    request.wr_id, request.opcode, request.send_flags = queue.work_id, opcode, _SIGNALED
    request.imm, request.sum_addr = 0, NULL
    request.local_addr, request.length = command.payload, command.payload_bytes
    request.lkey = command.lkey
    request.remote_addr, request.rkey = entry[3], entry[4] >> 24 & 0xFFFFFFFF
    if opcode == WrOpcode.SEND.value:
        queues.write_completion(queue, command, command.address + HEAD_AT)
        request.local_addr, request.length = command.address + HEAD_AT, _COMPLETION_BYTES
        request.lkey = queue.lkey


@kernel
def _post(target: Target, queue: Queue, now: int) -> None:
    check(queue.is_rdma != 0 and queue.posted_count <= POSTED)
    check(queue.phase == Phase.OPEN.value or queue.outgoing == NULL)
    requests, count = target.work + _REQUESTS_AT, 0
    if queue.posted == NULL:
        queue.moved_at = now
    while queue.outgoing != NULL and queue.posted_count < POSTED:
        command = queues.pop(queue.address + queues.OUTGOING)
        queues.push(queue.address + queues.POSTED, command)
        queue.posted_count += 1
        opcode = WrOpcode.RDMA_WRITE.value  # of a probe
        if command.state == State.ASKING.value:
            opcode = WrOpcode.RDMA_READ.value
        elif command.state == State.ANSWERING.value:
            opcode = WrOpcode.SEND.value
        check((opcode == WrOpcode.RDMA_WRITE.value) == (command.index == GREETING))
        if opcode == WrOpcode.SEND.value and command.payload_bytes:
            _describe(queue, command, _send_at(requests, count), WrOpcode.RDMA_WRITE.value)
            _send_at(requests, count).send_flags = 0
            count += 1
        _describe(queue, command, _send_at(requests, count), opcode)
        count += 1
    check(count <= 2 * POSTED)
    if count and call(target.nic_post_send, target.nic, queue.qp, requests, count):
        queues.close(queue, Cause.POSTING.value, 0)
        queues.rouse(queue.bridge)


@kernel
def post_due(target: Target, now: int) -> bool:
    """Post the requests of all queues; return whether there were any."""
    has_posted = False
    for address in words_at(target.links, target.link_count):
        if address != 0 and queue_at(address, 0).is_due:
            queue = queue_at(address, 0)
            enter(bridge_at(queue.bridge, 0).gate)
            queue.is_due = 0
            _post(target, queue, now)
            leave(bridge_at(queue.bridge, 0).gate)
            target.posted_at, has_posted = now, True
    return has_posted
