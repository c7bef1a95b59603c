"""Explains why a work queue has no room for a request."""

from __future__ import annotations

from emulator.findings.reasons import Reason


def full_queue(*, is_send: bool, depth: int, count: int) -> str:
    """Explain back pressure, which is no mistake."""
    if not is_send:
        return f"a receive queue of {depth} is full; post fewer receives, or make it larger"
    cause = f"a send queue of {depth} has no room for {count} more"
    return f"{cause}; signal and poll sends sooner, or raise max_send_wr"


def stuck_send_queue(depth: int, count: int) -> Reason:
    """Explain a send queue that will never have room for ``count`` more."""
    cause = f"a send queue of {depth} has no room for {count} more"
    if count > depth:
        return Reason("send_queue_full", cause, "post smaller batches, or raise max_send_wr")
    cause += ": its sends are unsignaled, and only a polled completion frees them"
    return Reason("send_queue_full", cause, f"signal at least one send in {depth}")
