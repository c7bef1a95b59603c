"""The functions of ``VerbCalls`` for an RDMA device. They call its provider, as ``verbs.h`` does.

The caller holds the device. A request is posted with a ticket as its ``wr_id``: the queue pair's
handle, the direction and a serial number. A failed completion reveals none of these by itself.
"""

from __future__ import annotations

from ctypes import sizeof

from kvlane.kernels.jit import CHECKS, as_int, check, kernel
from kvlane.kernels.native._eventfd_kernels import ring, silence
from kvlane.kernels.native._sleep_kernels import has_failed, poll_descriptors, watch
from kvlane.kernels.native.atomics import full_fence, load_acquire
from kvlane.kernels.native.calls import call, exported
from kvlane.kernels.native.rawmem import accessor, keep, stack_words, words_at
from kvlane.kernels.native.records import NULL, Address, Function
from kvlane.limits import MAX_DEVICE_QUEUES, MAX_PORT_REGIONS
from kvlane.transport.hardware.records import (
    COMPLETION_BYTES,
    POLL_BATCH,
    RECEIVES,
    REQUEST_BYTES,
    SENDS,
    CCompletion,
    CElement,
    CRequest,
    CSend,
    DataFault,
    Device,
    Queue,
    device_at,
    queue_at,
    region_at,
    ring_at,
)
from kvlane.transport.verbs.calls import FAULT, PostResult
from kvlane.transport.verbs.enums import SendFlags, WcFlags, WrOpcode
from kvlane.transport.verbs.records import RecvWr, SendWr, Wc
from kvlane.transport.verbs.structs import IbvRecvWr, IbvSendWr, IbvSge, IbvWc, layout_of

_LOW = 0xFFFFFFFF
_SIGN = 0x80000000
_SERIAL_BITS = 16
"""Enough for the deepest queue, of 2**15 entries."""
_SERIAL_MASK = (1 << _SERIAL_BITS) - 1
_HANDLE_SHIFT = _SERIAL_BITS + 1
_ELEMENT_AT = sizeof(IbvSendWr)
_LAST_OPCODE = int(WrOpcode.RDMA_READ)
"""The later opcodes need operands that ``SEND_WR`` lacks."""
_INLINE, _WITH_IMM = int(SendFlags.INLINE), int(WcFlags.WITH_IMM)
_POSTED, _QUEUE_FULL = int(PostResult.POSTED), int(PostResult.QUEUE_FULL)

_send_at, _receive_at, _wc_at = accessor(SendWr), accessor(RecvWr), accessor(Wc)
_c_send_at = accessor(CSend, layout_of(IbvSendWr))
_c_receive_at = accessor(CRequest, layout_of(IbvRecvWr))
_c_element_at = accessor(CElement, layout_of(IbvSge))
_c_wc_at = accessor(CCompletion, layout_of(IbvWc))


@kernel
def _call_c(function: Address[Function], first: int, second: int, third: int) -> int:
    """Call a function that returns a C ``int``, and leaves the register's upper half open."""
    return int(((call(function, first, second, third, 0) & _LOW) ^ _SIGN) - _SIGN)


@kernel
def _swapped(word: int) -> int:
    """Convert 32 bits between the byte orders of host and network."""
    return (word & 0xFF) << 24 | (word & 0xFF00) << 8 | word >> 8 & 0xFF00 | word >> 24 & 0xFF


@kernel
def _fail(device: Device, fault: int, value: int, handle: int) -> int:
    if device.fault == 0:
        device.fault, device.fault_value, device.fault_handle = fault, value, handle
    return FAULT


@kernel
def _record_of(device: Device, handle: int, is_cq: bool) -> Address[Queue]:
    """Return the address of an open queue's record, or NULL."""
    addresses = words_at(device.queues, MAX_DEVICE_QUEUES)
    address: Address[Queue] = Address(addresses[handle & (MAX_DEVICE_QUEUES - 1)])
    if address == NULL:
        return NULL
    queue = queue_at(address, 0)
    check((queue.handle ^ handle) & (MAX_DEVICE_QUEUES - 1) == 0)  # it is in its own slot
    return address if queue.handle == handle and (queue.channel != NULL) == is_cq else NULL


# Posting


@kernel
def _admit(device: Device, handle: int, direction: int, count: int) -> int:
    """Return ``_POSTED`` if a queue pair can take ``count`` requests, or else the post's result."""
    address = _record_of(device, handle, False)
    if address == NULL:
        return _fail(device, DataFault.QP_CLOSED.value, 0, handle)
    qp = queue_at(address, 0)
    if qp.refusal != 0:
        return _fail(device, DataFault.QP_ENDED.value, qp.refusal, handle)
    if direction == SENDS and qp.is_connected == 0:  # providers do not check this
        return _fail(device, DataFault.NOT_CONNECTED.value, 0, handle)
    work = ring_at(qp.rings, direction)
    check(0 <= work.posted - work.retired <= work.depth)
    return _QUEUE_FULL if count > work.depth - (work.posted - work.retired) else _POSTED


@kernel
def _ticket(qp: Queue, direction: int, index: int, wr_id: int) -> int:
    """Keep the ``wr_id`` of a batch's request, and return its ticket."""
    work = ring_at(qp.rings, direction)
    serial = work.posted + index
    check(serial - work.retired < work.depth <= work.mask + 1)  # no outstanding wr_id is lost
    check(work.mask <= _SERIAL_MASK and qp.handle >> (63 - _HANDLE_SHIFT) == 0)  # the ticket fits
    words_at(work.wr_ids, work.mask + 1)[serial & work.mask] = wr_id
    return int(qp.handle << _HANDLE_SHIFT | direction << _SERIAL_BITS | serial & _SERIAL_MASK)


@kernel
def _device_key(device: Device, lkey: int, addr: Address[bytes]) -> int:
    """Return the device's key for an address in a region. The device refuses 0 and wrong ones."""
    if lkey >> 32 == 0:
        return lkey
    region = region_at(device.regions, lkey & (MAX_PORT_REGIONS - 1))
    if region.lkey != lkey:
        return 0
    piece = 0
    if region.last_piece != 0 and addr > region.addr:
        piece = min((addr - region.addr) // region.piece_bytes, region.last_piece)
    return int(words_at(region.keys, piece + 1)[piece])


@kernel
def _link(
    at: Address[CRequest], is_last: bool, local_addr: Address[bytes], length: int, lkey: int
) -> None:
    """Give the C request at ``at`` its successor and its one element."""
    request = _c_receive_at(at, 0)  # a send request begins with the same members
    request.next = NULL if is_last else at + REQUEST_BYTES
    request.sg_list, request.num_sge = at + _ELEMENT_AT, 1
    element = _c_element_at(at + _ELEMENT_AT, 0)
    element.addr, element.length, element.lkey = local_addr, length, lkey & _LOW


@kernel
def _hand_over(device: Device, qp: Queue, direction: int, count: int) -> int:
    """Post the prepared requests. A refusal ends the queue pair, which may have taken a part."""
    if count == 0:
        return _POSTED
    check(qp.pointer != NULL and qp.channel == NULL and qp.refusal == 0)
    check(direction == RECEIVES or (direction == SENDS and qp.is_connected != 0))
    ring_at(qp.rings, direction).posted += count
    refused = stack_words(1)
    function = device.post_send if direction == SENDS else device.post_recv
    code = _call_c(function, qp.pointer, device.requests, refused.ctypes.data)
    keep(refused)
    if code == 0:
        return _POSTED
    qp.refusal = code
    return _fail(device, DataFault.SENDS_REFUSED.value + direction, code, qp.handle)


@kernel
def _check_send(device: Device, send: SendWr, handle: int) -> int:
    if send.opcode < 0 or send.opcode > _LAST_OPCODE:
        return _fail(device, DataFault.BAD_OPCODE.value, send.opcode, handle)
    if send.length < 0 or send.length > device.max_message_bytes:
        return _fail(device, DataFault.BAD_LENGTH.value, send.length, handle)
    if send.send_flags & _INLINE:
        return _fail(device, DataFault.INLINE.value, 0, handle)
    if send.sum_addr != NULL:
        return _fail(device, DataFault.SUMS.value, 0, handle)
    return _POSTED


def _post_send(context: Address[Device], handle: int, requests: Address[SendWr], count: int) -> int:
    device = device_at(context, 0)
    result = _admit(device, handle, SENDS, count)
    if result != _POSTED:
        return result
    qp = queue_at(_record_of(device, handle, False), 0)
    for index in range(count):
        send = _send_at(requests, index)
        if _check_send(device, send, handle) != _POSTED:
            return FAULT
        at = device.requests + index * REQUEST_BYTES
        request = _c_send_at(at, 0)
        request.wr_id = _ticket(qp, SENDS, index, send.wr_id)
        request.opcode, request.send_flags = send.opcode, send.send_flags & _LOW
        request.imm_data = _swapped(send.imm)
        request.remote_addr, request.rkey = send.remote_addr, send.rkey & _LOW
        lkey = _device_key(device, send.lkey, send.local_addr)
        _link(at, index + 1 == count, send.local_addr, send.length, lkey)
    return _hand_over(device, qp, SENDS, count)


def _post_recv(context: Address[Device], handle: int, requests: Address[RecvWr], count: int) -> int:
    device = device_at(context, 0)
    result = _admit(device, handle, RECEIVES, count)
    if result != _POSTED:
        return result
    qp = queue_at(_record_of(device, handle, False), 0)
    for index in range(count):
        receive = _receive_at(requests, index)
        if receive.length < 0 or receive.length > device.max_message_bytes:
            return _fail(device, DataFault.BAD_LENGTH.value, receive.length, handle)
        at = device.requests + index * REQUEST_BYTES
        _c_receive_at(at, 0).wr_id = _ticket(qp, RECEIVES, index, receive.wr_id)
        lkey = _device_key(device, receive.lkey, receive.local_addr)
        _link(at, index + 1 == count, receive.local_addr, receive.length, lkey)
    return _hand_over(device, qp, RECEIVES, count)


# Polling


@kernel
def _deliver(device: Device, theirs: CCompletion, ours: Wc) -> int:
    """Retire a request and the unsignaled ones before it, and fill ``ours``. Return 1, or 0 for
    the completion of a closed queue pair."""
    ticket = theirs.wr_id
    address = _record_of(device, ticket >> _HANDLE_SHIFT, False)
    if address == NULL:
        return 0
    work = ring_at(queue_at(address, 0).rings, ticket >> _SERIAL_BITS & 1)
    serial = work.retired + ((ticket - work.retired) & _SERIAL_MASK)
    if serial < work.posted:  # else it was retired before, and is only flushed now
        work.retired = serial + 1
    check(0 <= work.posted - work.retired <= work.depth)
    ours.wr_id = words_at(work.wr_ids, work.mask + 1)[serial & work.mask]
    ours.status, ours.opcode, ours.byte_len = theirs.status, theirs.opcode, theirs.byte_len
    ours.qp_num, ours.src_qp, ours.wc_flags = theirs.qp_num, theirs.src_qp, theirs.wc_flags
    immediate = as_int(theirs.imm_data)
    ours.imm = _swapped(int(immediate)) if ours.wc_flags & _WITH_IMM else 0
    return 1


def _poll_cq(context: Address[Device], handle: int, out: Address[Wc], capacity: int) -> int:
    device = device_at(context, 0)
    address = _record_of(device, handle, True)
    if address == NULL:
        return _fail(device, DataFault.CQ_CLOSED.value, 0, handle)
    cq, count = queue_at(address, 0), 0
    if cq.is_lost != 0:
        cq.is_lost = 0
        return _fail(device, DataFault.LOST.value, 0, handle)
    if cq.pointer == NULL:
        return 0
    if cq.has_peeked != 0 and capacity > 0:
        cq.has_peeked = 0
        count += _deliver(device, _c_wc_at(cq.peeked, 0), _wc_at(out, 0))
    while count < capacity:
        asked = min(capacity - count, POLL_BATCH)
        polled = _call_c(device.poll_cq, cq.pointer, asked, device.completions)
        if polled < 0:
            return _fail(device, DataFault.POLL_FAILED.value, polled, handle)
        for index in range(polled):
            theirs = _c_wc_at(device.completions + index * COMPLETION_BYTES, 0)
            check(count < capacity)
            count += _deliver(device, theirs, _wc_at(out, count))
        if polled < asked:
            break
    return count


# Sleeping


@kernel
def _take_event(device: Device, cq: Queue) -> None:
    """Take a queue's event if it has one. Threads in ``Device.wait`` would then miss it."""
    found = stack_words(2)
    at = found.ctypes.data
    if _call_c(device.get_cq_event, cq.channel, at, at + 8) == 0:
        _call_c(device.ack_cq_events, cq.pointer, 1, 0)
        cq.is_armed = 0
        if load_acquire(device.waiters) != 0:
            ring(device.waiters_fd, at)
    keep(found)


@kernel
def _arm_all(device: Device) -> int:
    """Make the next completion of each queue signal its channel. Return 1 if a completion waits
    already, else 0, or ``FAULT``.

    An event is taken here and not after the sleep, where a command would wait for that.
    """
    waiting = 0
    for index in range(device.watched_count):
        cq = queue_at(words_at(device.watched, device.watched_count)[index], 0)
        check(cq.pointer != NULL and cq.peeked != NULL)  # a suspended queue is not watched
        if CHECKS:
            check(_record_of(device, cq.handle, True) != NULL)  # nor is a closed one
        if cq.is_armed != 0:
            _take_event(device, cq)
        if cq.is_armed == 0:
            code = _call_c(device.req_notify_cq, cq.pointer, 0, 0)
            if code != 0:
                return _fail(device, DataFault.ARMING_FAILED.value, code, cq.handle)
            cq.is_armed = 1
        if cq.has_peeked == 0:  # a completion from before the arming raises no event
            polled = _call_c(device.poll_cq, cq.pointer, 1, cq.peeked)
            if polled < 0:
                return _fail(device, DataFault.POLL_FAILED.value, polled, cq.handle)
            cq.has_peeked = polled
        waiting |= int(cq.has_peeked)
    return waiting


def _arm(context: Address[Device], _second: int, _third: int, _fourth: int) -> int:
    return _arm_all(device_at(context, 0))


def _sleep(context: Address[Device], timeout_ns: int, wake_fd: int, _patient: int) -> int:
    device = device_at(context, 0)
    waiting = 1 if device.is_closed != 0 else _arm_all(device)
    if waiting != 0:
        return min(waiting, 0)
    count = device.watched_count
    descriptors = words_at(device.descriptors, count + 2)
    watch(descriptors, 0, device.kick_fd)
    watch(descriptors, 1, wake_fd)
    for index in range(count):
        watch(descriptors, 2 + index, queue_at(words_at(device.watched, count)[index], 0).fd)
    device.sleepers = 1
    full_fence()  # a thread that wants the lock counts itself, and then reads ``sleepers``
    if load_acquire(device.wanted) == 0 and poll_descriptors(descriptors, timeout_ns) & 1:
        scratch = stack_words(1)
        silence(device.kick_fd, scratch.ctypes.data)
        keep(scratch)
    device.sleepers = 0
    for index in range(count):
        if has_failed(descriptors, 2 + index):
            return _fail(device, DataFault.CHANNEL_FAILED.value, 0, 0)
    return 0


def _progress(_context: Address[Device], _now: int, _third: int, _fourth: int) -> int:
    return 0


PROGRESS = exported(_progress)
POLL_CQ = exported(_poll_cq)
POST_SEND = exported(_post_send)
POST_RECV = exported(_post_recv)
SLEEP = exported(_sleep)
ARM = exported(_arm)
