"""The counters of a port. The engine's record and the reference follow from this catalogue."""

from typing import NamedTuple


class PortCounter(NamedTuple):
    """A counter, with the names of its counterparts in Linux's drivers, as Markdown."""

    name: str
    meaning: str
    mlx5: str = ""
    rxe: str = ""


PORT_COUNTERS = {
    "Frames": (
        PortCounter(
            "rx_frames",
            "frames received, discarded ones included",
            mlx5="`counters/port_rcv_packets`",
            rxe="`rcvd_pkts`",
        ),
        PortCounter(
            "tx_frames",
            "frames sent, retransmissions included",
            mlx5="`counters/port_xmit_packets`",
            rxe="`sent_pkts`",
        ),
        PortCounter(
            "rx_bytes",
            "bytes received, BTH to ICRC",
            mlx5="`counters/port_rcv_data` (in 4-byte words)",
        ),
        PortCounter(
            "tx_bytes", "bytes sent, BTH to ICRC", mlx5="`counters/port_xmit_data` (likewise)"
        ),
        PortCounter("rx_accepted", "valid frames that reached a queue pair"),
    ),
    "Discarded frames": (
        PortCounter("rx_runt", "shorter than a BTH and an ICRC"),
        PortCounter("rx_icrc_encapsulated", "the ICRC is wrong", mlx5="`rx_icrc_encapsulated`"),
        PortCounter("rx_bad_header", "a wrong opcode, length, padding, version or syndrome"),
        PortCounter(
            "rx_unknown_qp", "no queue pair has that number, or it is connected to another peer"
        ),
        PortCounter(
            "rx_bad_pkey",
            "the P_Key belongs to another partition",
            mlx5="`counters/port_rcv_constraint_errors`",
        ),
        PortCounter("rx_bad_qkey", "a datagram with another Q_Key than the queue pair's"),
        PortCounter("rx_wrong_state", "the queue pair's state allows no such packet"),
        PortCounter(
            "rx_no_receive",
            "a UC message or a datagram finds no receive",
            mlx5="`out_of_buffer`",
        ),
        PortCounter(
            "rx_too_long",
            "a datagram exceeds its receive or the MTU",
        ),
        PortCounter("rx_uc_gap", "a UC message lacks a packet"),
    ),
    "Responder": (
        PortCounter("rx_write_requests", "WRITE messages begun", mlx5="`rx_write_requests`"),
        PortCounter(
            "rx_read_requests",
            "READ requests, without repeats",
            mlx5="`rx_read_requests`",
        ),
        PortCounter(
            "rx_atomic_requests",
            "atomic requests, without repeats",
            mlx5="`rx_atomic_requests`",
        ),
        PortCounter("rx_atomic_write_requests", "ATOMIC WRITE requests, without repeats"),
        PortCounter("rx_flush_requests", "FLUSH requests, without repeats"),
        PortCounter(
            "out_of_sequence",
            "request packets discarded after a gap",
            mlx5="`out_of_sequence`",
            rxe="`out_of_seq_request`",
        ),
        PortCounter(
            "duplicate_request",
            "request packets that had been executed before",
            mlx5="`duplicate_request`",
            rxe="`duplicate_request`",
        ),
        PortCounter(
            "rnr_nak_sent",
            "requests that found no receive",
            mlx5="`out_of_buffer`",
            rxe="`send_rnr_err`",
        ),
        PortCounter(
            "resp_local_length_error",
            "SENDs longer than their receive",
            mlx5="`resp_local_length_error`",
        ),
        PortCounter(
            "resp_remote_access_errors",
            "requests refused for their key, range or permission",
            mlx5="`resp_remote_access_errors`",
        ),
        PortCounter(
            "resp_invalid_request",
            "requests refused for their opcode, order, length or number",
        ),
        PortCounter(
            "resp_cqe_error",
            "receives that completed with an error, without flushes",
            mlx5="`resp_cqe_error` (with flushes)",
        ),
    ),
    "Requester": (
        PortCounter(
            "packet_seq_err",
            "NAKs received for a missing packet",
            mlx5="`packet_seq_err`",
            rxe="`rcvd_seq_err`",
        ),
        PortCounter(
            "implied_nak_seq_err",
            "responses that show the loss of an earlier one",
            mlx5="`implied_nak_seq_err`",
        ),
        PortCounter(
            "local_ack_timeout_err",
            "ACK timeouts",
            mlx5="`local_ack_timeout_err`",
            rxe="`completer_retry_err`",
        ),
        PortCounter(
            "rnr_nak_retry_err",
            "RNR NAKs received",
            mlx5="`rnr_nak_retry_err`",
            rxe="`rcvd_rnr_err`",
        ),
        PortCounter("retransmitted_packets", "request packets sent again"),
        PortCounter(
            "req_remote_access_errors",
            "requests that the peer refused for their key, range or permission",
            mlx5="`req_remote_access_errors`",
        ),
        PortCounter(
            "req_remote_invalid_request",
            "requests that the peer refused as invalid",
            mlx5="`req_remote_invalid_request`",
        ),
        PortCounter(
            "req_cqe_error",
            "sends that completed with an error, without flushes",
            mlx5="`req_cqe_error` (with flushes)",
        ),
        PortCounter(
            "cq_overflow",
            "completions lost because their queue has overrun",
        ),
    ),
    "Congestion and events": (
        PortCounter(
            "np_ecn_marked_roce_packets",
            "packets received with a congestion mark, on connections",
            mlx5="`np_ecn_marked_roce_packets`",
        ),
        PortCounter("np_cnp_sent", "congestion notifications sent", mlx5="`np_cnp_sent`"),
        PortCounter(
            "rp_cnp_handled",
            "notifications that slowed a queue pair",
            mlx5="`rp_cnp_handled`",
        ),
        PortCounter(
            "rp_cnp_ignored",
            "notifications for a queue pair without congestion control",
            mlx5="`rp_cnp_ignored`",
        ),
        PortCounter(
            "events_lost", "asynchronous events discarded because 1024 were already waiting"
        ),
    ),
}
"""The counters under each heading of the reference."""
