"""Have a session over TCP use all its flows, although a loopback gains nothing by them."""

from host_driver import Dpu, SyncDpu


def force_spread(dpu: Dpu | SyncDpu) -> None:
    """Make the session's rules believe that one flow is very slow, and never try it again."""
    rules = dpu._switch.session.poller._queue.flows._rules
    rules.spreads, rules.other_bytes_per_ms, rules.stay_samples = 1, 0, 1 << 40
