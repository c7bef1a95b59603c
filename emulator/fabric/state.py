"""The state of a network: tables of records, linked by address. Times are in picoseconds.

Ports of hosts come first. Each has a NIC with an address of its own, and the kernels call it a
host. Packet 0 stands for none.
"""

from __future__ import annotations

from emulator.link.cable import MAX_BODY_BYTES
from emulator.wire.frames import FRAME, PRIORITIES
from kvlane.kernels.native.rawmem import int_record, record_accessor

NEVER = 1 << 62
PS_PER_NS, PS_PER_US, PS_PER_MS, PS_PER_S = 10**3, 10**6, 10**9, 10**12
PAUSE = PRIORITIES
"""Stands for the priority of a pause frame."""
PAUSE_WIRE_BYTES = 84
"""64 bytes, with preamble and gap."""
FRAME_BYTES = FRAME.itemsize
SLOT_BYTES = -(-(FRAME_BYTES + MAX_BODY_BYTES) // 64) * 64
"""A packet's ``FRAME`` record, and behind it its bytes."""
NO_PORT = -1
ONE = 1 << 20
"""The unit of fractions."""

ARRIVE, SERVE, TEND, DRAIN = range(TIMERS := 4)
"""A port's timers: the wire brings a frame, the port may send, a pause or the watchdog is due, and
a slow host takes a frame."""
AT_ONCE = -1
"""The ``receive_bps`` of a host that keeps up with its link."""

NETWORK = int_record(
    "now",
    "timers",  # a binary tree whose nodes have the earliest time below them
    "leaves",
    "ports",
    "host_count",
    "queues",
    "switches",
    "switch_count",
    "routes",  # for each pair of switches, a position in choices
    "choices",  # a count, and then so many ports of equal cost
    "packets",
    "slots",
    "max_packets",
    "used_packets",  # the packets beyond were never touched
    "free_packet",
    "lacks_packets",
    "draws",  # counts the random numbers, from a seed on
    "must_return",  # 1 ends a run before its time
    # the settings of all switches
    "lossless",  # a bit for each priority
    "reserve_bytes",
    "alpha",
    "priorities",  # of each DSCP
    "dscp_bits",  # for each priority, a bit for each of its DSCPs
    "weights",  # of each priority; 0 is strict
    "pool_bytes",  # the headroom that all ports of a switch share; 0 if each has its own
    "response_ps",
    "watchdog_ps",
    "nic_buffer_bytes",
    # flows
    "flows",
    "starts",  # the numbers of the flows that follow no other, by their time
    "start_count",
    "started",
    "open_flows",
    "memory",  # all hosts send from it and write to it
    "scratch",
    "delivered_bytes",
    "delivered_frames",
    "peak_queue_bytes",  # of all switches, since the caller has last set it
    # the capture
    "captures",
    "capture_slots",
    "max_captures",
    "captured",
)
SWITCH = int_record("shared_bytes", "used_bytes", "salt", "used_pool_bytes", "pool_drops")
PORT = int_record(
    "peer",
    "switch",  # for a host, the switch at the other end
    "rate_bps",
    "delay_ps",
    "headroom_bytes",
    "ecn_min_bytes",
    "ecn_max_bytes",
    "ecn_probability",
    "loss",  # the chance that an arriving frame is lost
    "turn",  # the turn of the frame that was sent last by weight
    "is_down",
    "is_captured",
    "busy_until",
    "wire_head",  # the packets on their way to this port
    "wire_tail",
    "waiting",  # this and the next three have a bit for each priority
    "paused",
    "pausing",
    "to_tell",
    "renew_at",
    "lost_frames",  # on a failed link, or without a route
    "sender",  # the host whose transport engine has the next turn on this link, or NO_PORT
    # only hosts
    "nic",  # address of a transport engine's NIC; 0 if the NIC is in another process
    "via",  # the port whose link this NIC uses: its own, or after a failure another of its node
    "next_sender",  # the next NIC in the ring of those with this link
    "paused_dscps",
    "key",  # of the memory
    "seen_completions",
    "receive_bps",
    "inbox_head",  # the receive buffer
    "inbox_tail",
    "gid_hi",  # the address of a NIC in another process
    "gid_lo",
    "udp_port",
    "offered_frames",  # from that process, and not sent yet
)
QUEUE = int_record(
    # one priority on the way out
    "head",
    "tail",
    "queued_bytes",
    "turn",  # its bytes so far, divided by its weight
    "paused_from",
    "paused_until",  # 0 without a pause
    "storm_until",  # 0 unless the watchdog drops
    "is_storm_told",
    "tx_frames",
    "tx_bytes",
    "marked_frames",
    "dropped_frames",
    "peak_bytes",
    "rx_pauses",
    "rx_xoffs",
    "rx_pause_ps",
    "storms",
    "restores",
    # the same priority on the way in
    "held_bytes",  # in the reserve and the shared buffer, or in a NIC's receive buffer
    "headroom_bytes",
    "pausing_from",
    "refused_frames",
    "peak_headroom_bytes",
    "tx_pauses",
    "tx_xoffs",
    "tx_pause_ps",
)
PACKET = int_record(
    "next", "wire_bytes", "priority", "is_ecn_capable", "host", "flow_hash", "ingress", "arrival"
)
FLOW = int_record(
    "host",
    "peer",
    "qp",  # its index at the host
    "peer_qp",
    "connection",
    "source_port",  # UDP's, of each queue pair
    "peer_source_port",
    "dscp",
    "opcode",  # a SEND ends at its receiver, a WRITE or READ at its requester
    "length",
    "first_next",  # the flows that its end starts
    "next_count",
    "start",  # -1 until another flow starts it
    "end",  # 0 while it runs
    "status",
)
CAPTURE = int_record("time", "port", "priority")

network_at = record_accessor(NETWORK)
switch_at = record_accessor(SWITCH)
port_at = record_accessor(PORT)
queue_at = record_accessor(QUEUE)
packet_at = record_accessor(PACKET)
flow_at = record_accessor(FLOW)
capture_at = record_accessor(CAPTURE)
