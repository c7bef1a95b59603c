"""The port of a NIC: its frames' way in and out, its receive buffer, and the flows behind it."""

from __future__ import annotations

from typing import Any

from emulator.fabric._pause_kernels import set_pausing
from emulator.fabric._wire_kernels import (
    chained,
    free_packet,
    mixed,
    new_packet,
    queue_of,
    sending_ps,
    set_timer,
    slot_of,
    wake,
)
from emulator.fabric.state import (
    AT_ONCE,
    DRAIN,
    FRAME_BYTES,
    NEVER,
    PS_PER_NS,
    flow_at,
    packet_at,
    port_at,
)
from emulator.roce import _queue_kernels as queues
from emulator.roce._pacing_kernels import wire_bytes
from emulator.roce._receive_kernels import receive_burst
from emulator.roce._transmit_kernels import next_deadline, transmit_burst
from emulator.roce.state import MAX_FRAME_BYTES, nic_at
from emulator.wire.frames import DSCP_SHIFT, DSCPS, frame_at
from kvlane.kernels.jit import kernel
from kvlane.kernels.native.rawmem import array_accessor, words_at
from kvlane.transport.verbs.enums import SendFlags, WrOpcode
from kvlane.transport.verbs.records import RECV_WR, SEND_WR, WC

HOST_BITS = 24
"""A simulated host's address is 10.0.0.1 plus its number."""
_completions_at = array_accessor(WC)
_sends_at = array_accessor(SEND_WR)
_receives_at = array_accessor(RECV_WR)


@kernel
def flow_hash(source: int, target: int, source_port: int) -> int:
    """Hash the fields by which ECMP tells flows apart."""
    return mixed(mixed(mixed(source) ^ target) ^ source_port)


@kernel
def priority_of(net: Any, frame: Any) -> int:
    """Map a frame's DSCP."""
    return int(words_at(net.priorities, DSCPS)[frame.tos >> DSCP_SHIFT])


@kernel
def describe(net: Any, number: int, host: int) -> None:
    """Copy the fields that switches need out of a packet's frame."""
    packet, frame = packet_at(net.packets, number), frame_at(slot_of(net, number), 0)
    packet.wire_bytes = wire_bytes(frame.length, frame.dst_hi)
    packet.priority, packet.is_ecn_capable = priority_of(net, frame), frame.tos & 3
    packet.host = host
    packet.flow_hash = flow_hash(frame.src_lo, frame.dst_lo, frame.src_port)


@kernel
def start_flow(net: Any, number: int) -> None:
    """Post a flow's work request. Its queues have room for all flows."""
    flow = flow_at(net.flows, number)
    port, peer = port_at(net.ports, flow.host), port_at(net.ports, flow.peer)
    is_send = flow.opcode == WrOpcode.SEND.value
    if is_send:
        receive = _receives_at(net.scratch, 1)[0]
        receive.wr_id, receive.length = number, flow.length
        receive.local_addr, receive.lkey = net.memory, peer.key
        queues.post_recv(nic_at(peer.nic, 0), flow.peer_qp, _receives_at(net.scratch, 1))
    send = _sends_at(net.scratch, 1)[0]
    send.wr_id, send.opcode, send.length, send.sum_addr = number, flow.opcode, flow.length, 0
    send.send_flags = 0 if is_send else SendFlags.SIGNALED.value
    send.local_addr, send.lkey = net.memory, port.key
    send.remote_addr, send.rkey = net.memory, peer.key
    queues.post_send(nic_at(port.nic, 0), flow.qp, _sends_at(net.scratch, 1))
    flow.start = net.now
    net.open_flows += 1
    wake(net, port.via)


@kernel
def _end_flows(net: Any, port: Any) -> None:
    nic = nic_at(port.nic, 0)
    if port.seen_completions == nic.completions:
        return
    while queues.poll_cq(nic, 0, _completions_at(net.scratch, 1)) > 0:
        done = _completions_at(net.scratch, 1)[0]
        flow = flow_at(net.flows, done.wr_id)
        if flow.end == 0:  # a SEND may fail at both ends
            flow.end, flow.status = max(net.now, 1), done.status
            net.open_flows -= 1
            for step in range(flow.next_count * (flow.status == 0)):
                start_flow(net, flow.first_next + step)
    port.seen_completions = nic.completions
    if net.open_flows == 0 and net.started == net.start_count:
        net.must_return = 1


@kernel
def next_of_engines(net: Any, index: int) -> int:
    """Return the next packet of the transport engines that use a link; 0 if they have none."""
    port, number = port_at(net.ports, index), new_packet(net)
    if number == 0:
        return 0
    first, slot = port.sender, slot_of(net, number)
    while True:
        sender = port_at(net.ports, port.sender)
        nic, port.sender = nic_at(sender.nic, 0), sender.next_sender
        nic.tx_frames, nic.tx_max_frames = slot, 1
        nic.tx_arena, nic.tx_max_bytes = slot + FRAME_BYTES, MAX_FRAME_BYTES
        nic.paused = port.paused_dscps
        if transmit_burst(nic, net.now // PS_PER_NS) != 0:
            describe(net, number, (frame_at(slot, 0).dst_lo & (1 << HOST_BITS) - 1) - 1)
            return number
        if port.sender == first:
            free_packet(net, number)
            return 0


@kernel
def engines_deadline(net: Any, index: int) -> int:
    """Return when the engines of a link that have sent nothing must be asked again."""
    at = first = port_at(net.ports, index).sender
    opened, due_ns = net.open_flows, NEVER
    while True:
        sender = port_at(net.ports, at)
        _end_flows(net, sender)
        at, due_ns = sender.next_sender, min(due_ns, next_deadline(nic_at(sender.nic, 0)))
        if at == first:
            break
    if opened != net.open_flows or due_ns <= net.now // PS_PER_NS:
        return int(net.now + PS_PER_NS)
    return NEVER if due_ns >= NEVER // PS_PER_NS else int(due_ns * PS_PER_NS)


@kernel
def _deliver(net: Any, number: int) -> None:
    port, slot = port_at(net.ports, packet_at(net.packets, number).host), slot_of(net, number)
    net.delivered_frames += 1
    net.delivered_bytes += frame_at(slot, 0).length
    receive_burst(nic_at(port.nic, 0), slot, slot + FRAME_BYTES, 1, net.now // PS_PER_NS)
    free_packet(net, number)
    _end_flows(net, port)
    wake(net, port.via)


@kernel
def _time_drain(net: Any, index: int) -> None:
    port, at = port_at(net.ports, index), NEVER
    if port.inbox_head != 0 and port.receive_bps > 0:
        nbytes = packet_at(net.packets, port.inbox_head).wire_bytes
        at = net.now + sending_ps(nbytes, port.receive_bps)
    set_timer(net, index, DRAIN, at)


@kernel
def receive_at_host(net: Any, index: int, number: int) -> None:
    """Pass a packet on, or keep it in the receive buffer, whose second half is headroom."""
    port, packet = port_at(net.ports, index), packet_at(net.packets, number)
    queue = queue_of(net, index, packet.priority)
    if port.receive_bps == AT_ONCE:
        _deliver(net, number)
    elif queue.held_bytes + packet.wire_bytes > net.nic_buffer_bytes:
        queue.refused_frames += 1
        free_packet(net, number)
    else:
        queue.held_bytes += packet.wire_bytes
        if net.lossless >> packet.priority & 1 and 2 * queue.held_bytes > net.nic_buffer_bytes:
            set_pausing(net, index, packet.priority, True)
        port.inbox_head = chained(net, port.inbox_head, port.inbox_tail, number)
        port.inbox_tail = number
        if port.inbox_head == number:
            _time_drain(net, index)


@kernel
def take_received(net: Any, index: int) -> int:
    """Take the oldest packet from a receive buffer that has one."""
    port = port_at(net.ports, index)
    number = port.inbox_head
    packet = packet_at(net.packets, number)
    queue = queue_of(net, index, packet.priority)
    port.inbox_head = packet.next
    queue.held_bytes -= packet.wire_bytes
    if 4 * queue.held_bytes <= net.nic_buffer_bytes:
        set_pausing(net, index, packet.priority, False)
    _time_drain(net, index)
    return int(number)


@kernel
def drain(net: Any, index: int) -> None:
    """Let a slow host take one packet."""
    _deliver(net, take_received(net, index))
