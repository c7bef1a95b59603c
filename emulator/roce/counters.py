"""The counters of a port. The engine's record and the reference follow from this catalogue."""

from typing import NamedTuple


class PortCounter(NamedTuple):
    """A counter, with the names of its counterparts in Linux's drivers, as Markdown."""

    name: str
    meaning: str
    mlx5: str = "-"
    rxe: str = "-"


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
            mlx5="`counters/port_rcv_data` (counts words of 4 bytes, with headers)",
        ),
        PortCounter(
            "tx_bytes", "bytes sent, BTH to ICRC", mlx5="`counters/port_xmit_data` (likewise)"
        ),
        PortCounter(
            "rx_accepted",
            "received frames that passed all checks of their headers and reached a queue pair",
        ),
    ),
    "Discarded frames": (
        PortCounter("rx_runt", "shorter than a BTH and an ICRC"),
        PortCounter("rx_icrc_encapsulated", "the ICRC is wrong", mlx5="`rx_icrc_encapsulated`"),
        PortCounter(
            "rx_bad_header",
            "an opcode that the queue pair does not support, inconsistent lengths or padding, a "
            "transport version other than 0, or an acknowledgement with a reserved syndrome",
        ),
        PortCounter(
            "rx_unknown_qp", "no queue pair has that number, or it is connected to another peer"
        ),
        PortCounter(
            "rx_bad_pkey",
            "the P_Key belongs to another partition",
            mlx5="`counters/port_rcv_constraint_errors`",
        ),
        PortCounter("rx_bad_qkey", "a datagram with another Q_Key than the queue pair's"),
        PortCounter(
            "rx_wrong_state", "the queue pair is in a state in which it takes no such packet"
        ),
        PortCounter(
            "rx_no_receive",
            "a UC message or a datagram for which no receive is posted",
            mlx5="`out_of_buffer`",
        ),
        PortCounter(
            "rx_too_long",
            "a datagram that is longer than the receive posted for it, or than the port's MTU",
        ),
        PortCounter("rx_uc_gap", "UC messages given up because one of their packets is missing"),
    ),
    "Responder": (
        PortCounter("rx_write_requests", "WRITE messages begun", mlx5="`rx_write_requests`"),
        PortCounter(
            "rx_read_requests",
            "READ requests, repeated ones not included",
            mlx5="`rx_read_requests`",
        ),
        PortCounter(
            "rx_atomic_requests",
            "atomic requests, repeated ones not included",
            mlx5="`rx_atomic_requests`",
        ),
        PortCounter(
            "rx_atomic_write_requests", "ATOMIC WRITE requests, repeated ones not included"
        ),
        PortCounter("rx_flush_requests", "FLUSH requests, repeated ones not included"),
        PortCounter(
            "out_of_sequence",
            "request packets that were discarded because an earlier packet is missing",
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
            "requests answered with RNR NAK because no receive was posted",
            mlx5="`out_of_buffer`",
            rxe="`send_rnr_err`",
        ),
        PortCounter(
            "resp_local_length_error",
            "SENDs that were longer than the receive posted for them",
            mlx5="`resp_local_length_error`",
        ),
        PortCounter(
            "resp_remote_access_errors",
            "requests refused because of their key, range or permission",
            mlx5="`resp_remote_access_errors`",
        ),
        PortCounter(
            "resp_invalid_request",
            "requests refused because of their opcode, order, length or number",
        ),
        PortCounter(
            "resp_cqe_error",
            "receives that completed with an error, flushed ones not included",
            mlx5="`resp_cqe_error` (includes flushed ones, which `resp_cqe_flush_error` counts "
            "separately)",
        ),
    ),
    "Requester": (
        PortCounter(
            "packet_seq_err",
            "NAKs received that say that a packet is missing",
            mlx5="`packet_seq_err`",
            rxe="`rcvd_seq_err`",
        ),
        PortCounter(
            "implied_nak_seq_err",
            "times that a response has shown an earlier one to be lost",
            mlx5="`implied_nak_seq_err`",
        ),
        PortCounter(
            "local_ack_timeout_err",
            "times that no acknowledgement came in time",
            mlx5="`local_ack_timeout_err`",
            rxe="`completer_retry_err`",
        ),
        PortCounter(
            "rnr_nak_retry_err",
            "RNR NAKs received",
            mlx5="`rnr_nak_retry_err`",
            rxe="`rcvd_rnr_err`",
        ),
        PortCounter("retransmitted_packets", "request packets sent again, for any reason"),
        PortCounter(
            "req_remote_access_errors",
            "requests that the peer refused because of their key, range or permission",
            mlx5="`req_remote_access_errors`",
        ),
        PortCounter(
            "req_remote_invalid_request",
            "requests that the peer refused as invalid",
            mlx5="`req_remote_invalid_request`",
        ),
        PortCounter(
            "req_cqe_error",
            "send work requests that completed with an error, flushed ones not included",
            mlx5="`req_cqe_error` (includes flushed ones, which `req_cqe_flush_error` counts "
            "separately)",
        ),
        PortCounter(
            "cq_overflow",
            "completions lost because their queue was full, or had overrun before; queue pairs "
            "that use it are in error",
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
            "congestion notifications received that slowed a queue pair down",
            mlx5="`rp_cnp_handled`",
        ),
        PortCounter(
            "rp_cnp_ignored",
            "congestion notifications received for a queue pair without congestion control",
            mlx5="`rp_cnp_ignored`",
        ),
        PortCounter(
            "events_lost", "asynchronous events discarded because 1024 were already waiting"
        ),
    ),
}
"""The counters under each heading of the reference."""
