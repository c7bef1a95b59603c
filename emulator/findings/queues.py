"""Explains why a work queue has no room for a request."""

from __future__ import annotations

from typing import Any

from emulator.findings.ledger import Reason


def full_send_queue(qp: Any, depth: int, unpolled: int, count: int) -> Reason:
    """Explain the refusal of ``count`` sends. ``unpolled`` is 0 unless the profile is strict."""
    cause = f"a send queue of {depth} has no room for {count} more"
    signaled = unpolled - int(qp.sq_tail - qp.sq_reported)
    if unpolled and signaled > 0:
        cause += f": {signaled} sends have completed, but keep their slots until they are polled"
        return Reason("send_queue_full", cause, "poll sooner, or raise max_send_wr")
    if unpolled and qp.sq_head == qp.sq_tail:
        cause += f": its {unpolled} sends are unsignaled, and only a polled completion frees them"
        return Reason("send_queue_full", cause, f"signal at least one send in {depth}")
    return Reason("send_queue_full", cause, "signal and poll sends sooner, or raise max_send_wr")


def full_receive_queue(depth: int) -> Reason:
    """Explain the refusal of a receive."""
    cause = f"a receive queue of {depth} is full"
    return Reason("receive_queue_full", cause, "post fewer receives, or make it larger")
