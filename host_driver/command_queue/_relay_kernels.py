"""The loop of a flow's thread, which passes capsules between the queue and the agent.

Its device moves the blocks, and has a window of its own. The thread maps a command's buffers there
until it passes the response on, so no other thread's copy can outlast a command.
"""

from __future__ import annotations

from host_driver.command_queue._queue_kernels import calls_at
from host_driver.command_queue._response_kernels import credit_answered
from host_driver.command_queue.records import CREDIT_BITS, Relay
from kvlane.kernels._header_kernels import command_header_at
from kvlane.kernels.jit import as_int, kernel
from kvlane.kernels.native.rawmem import accessor, copy
from kvlane.kernels.native.records import Address
from kvlane.limits import MAX_KEYS_PER_CAPSULE
from kvlane.transport.tcp.records import RANGE, Phase, completion_at, qp_at, range_at, send_at
from kvlane.transport.verbs import _call_kernels as verbs
from kvlane.transport.verbs.calls import FAULT, PostResult, VerbCalls
from kvlane.transport.verbs.enums import WcOpcode, WcStatus
from kvlane.transport.verbs.records import RECV_WR, SEND_WR, Wc

_SEND_WR_BYTES, _RECV_WR_BYTES = int(SEND_WR.itemsize), int(RECV_WR.itemsize)
_RANGE_BYTES = int(RANGE.itemsize)
_SLEEP_NS = 1_000_000_000

_relay_at = accessor(Relay)


@kernel
def _map(relay: Relay, credit: int) -> None:
    for row in range(credit * MAX_KEYS_PER_CAPSULE, (credit + 1) * MAX_KEYS_PER_CAPSULE):
        if range_at(relay.queue_mappings, row).length == 0:
            return
        offset = row * _RANGE_BYTES
        copy(relay.mappings + offset, relay.queue_mappings + offset, _RANGE_BYTES)


@kernel
def _unmap(relay: Relay, credit: int) -> None:
    for row in range(credit * MAX_KEYS_PER_CAPSULE, (credit + 1) * MAX_KEYS_PER_CAPSULE):
        mapping = range_at(relay.mappings, row)
        if mapping.length == 0:
            return
        mapping.key = mapping.length = mapping.access = 0


@kernel
def _pass_on(relay: Relay, calls: VerbCalls, completion: Wc) -> bool:
    """Send a capsule that has come, or receive into a buffer that is sent; False if that fails."""
    if completion.status != WcStatus.SUCCESS.value:
        return False
    buffer, outer = int(completion.wr_id), int(qp_at(relay.outer, 0).handle)
    is_command = buffer < relay.depth
    if completion.opcode != WcOpcode.RECV.value:
        receive = relay.receives + buffer * _RECV_WR_BYTES
        posted = verbs.post_recv(calls, relay.inner if is_command else outer, receive, as_int(1))
        return posted == PostResult.POSTED.value
    send = relay.sends + buffer * _SEND_WR_BYTES
    send_at(send, 0).length = completion.byte_len
    capsule = send_at(send, 0).local_addr
    if is_command:
        _map(relay, int(command_header_at(Address(capsule), 0).command_id) % (1 << CREDIT_BITS))
    elif credit_answered(Address(capsule)) < relay.depth:
        _unmap(relay, credit_answered(Address(capsule)))
    posted = verbs.post_send(calls, outer if is_command else relay.inner, send, as_int(1))
    return posted == PostResult.POSTED.value


@kernel
def run_relay(address: Address[Relay]) -> bool:
    """Work until another thread wants the device. Return False once the connection has ended."""
    relay = _relay_at(address, 0)
    calls = calls_at(relay.verbs)
    while not verbs.is_wanted(calls):
        worked = verbs.progress(calls, as_int(0))
        count = verbs.poll_cq(calls, relay.cq, relay.completions, 2 * relay.depth)
        is_sound = count != FAULT
        for index in range(count):
            # A failed queue pair may still have responses.
            is_sound &= _pass_on(relay, calls, completion_at(relay.completions, index))
        if not is_sound or qp_at(relay.outer, 0).phase == Phase.ENDED.value:
            verbs.progress(calls, as_int(0))  # sends a NAK
            return False
        if worked + count == 0:
            verbs.sleep(calls, as_int(_SLEEP_NS), as_int(-1), False)
    return True
