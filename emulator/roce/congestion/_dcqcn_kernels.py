"""DCQCN's reaction point (Zhu et al., SIGCOMM 2015).

A notification cuts the rate by alpha/2 and raises alpha. Without notifications alpha decays, and
the rate recovers: by halves towards the target (fast recovery), then by a fixed step (additive),
then by a growing step (hyper increase). Timers take effect at their due times, so the result does
not depend on when the kernels are called.
"""

from __future__ import annotations

from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native.rawmem import accessor
from kvlane.kernels.native.records import dtype_of

ALPHA_ONE = 1 << 20
"""With the ten bits of its parameters, rounding would keep a small alpha from ever rising."""
_UNIT, _UNIT_BITS = 1024, 10
_US, _MBPS, _BYTE_UNIT = 1_000, 1_000_000, 64


class Dcqcn:
    """State of one queue pair."""

    rate: int  # allowed now, bit/s
    target: int  # rate that recovery approaches, bit/s
    line_rate: int  # highest rate, bit/s
    alpha: int  # congestion estimate, of ALPHA_ONE
    limited: int  # 0 until the first notification: the line rate holds
    cut_due: int  # a notification has come that has not yet cut the rate
    alpha_time: int  # next decay of alpha
    decrease_time: int  # earliest time of the next cut
    increase_time: int  # next increase by time
    bytes_left: int  # until the next increase by bytes
    time_stage: int  # increases by time since the last cut
    byte_stage: int  # increases by bytes since the last cut
    # the parameters, as ``DcqcnSettings`` describes them
    initial_alpha_value: int
    dce_tcp_g: int
    dce_tcp_rtt: int
    rate_reduce_monitor_period: int
    rpg_gd: int
    rpg_min_dec_fac: int
    rpg_min_rate: int
    clamp_tgt_rate: int
    clamp_tgt_rate_after_time_inc: int
    rpg_time_reset: int
    rpg_byte_reset: int
    rpg_threshold: int
    rpg_ai_rate: int
    rpg_hai_rate: int


DCQCN = dtype_of(Dcqcn)

dcqcn_at = accessor(Dcqcn)


@kernel
def start(cc: Dcqcn, line_rate: int) -> None:
    """Start at the line rate, without a limit."""
    cc.line_rate = cc.rate = cc.target = line_rate
    cc.limited = 0
    cc.decrease_time = 0


@kernel
def _restart_increase(cc: Dcqcn, now: int) -> None:
    cc.time_stage = 0
    cc.byte_stage = 0
    cc.increase_time = now + cc.rpg_time_reset * _US
    cc.bytes_left = cc.rpg_byte_reset * _BYTE_UNIT


@kernel
def _begin_limit(cc: Dcqcn, now: int) -> None:
    """Start limiting a flow that ran at the line rate."""
    cc.limited = 1
    cc.rate = cc.line_rate
    cc.target = cc.line_rate
    cc.alpha = cc.initial_alpha_value * (ALPHA_ONE // _UNIT)
    cc.cut_due = 0
    _restart_increase(cc, now)


@kernel
def _cut(cc: Dcqcn, now: int) -> None:
    """Multiply the rate by 1 - alpha/2 and restart recovery."""
    check(cc.cut_due != 0 and 0 <= cc.alpha <= ALPHA_ONE)
    if cc.clamp_tgt_rate != 0 or (cc.clamp_tgt_rate_after_time_inc != 0 and cc.time_stage > 0):
        cc.target = cc.rate
    least = max(cc.rate * cc.rpg_min_dec_fac // 100, min(cc.rpg_min_rate * _MBPS, cc.line_rate))
    cc.rate = max(least, cc.rate - ((cc.rate >> _UNIT_BITS) * cc.alpha >> cc.rpg_gd))
    cc.target = max(cc.target, cc.rate)
    cc.cut_due = 0
    cc.decrease_time = now + cc.rate_reduce_monitor_period * _US
    _restart_increase(cc, now)
    check(0 < cc.rate <= cc.target <= cc.line_rate)


@kernel
def _increase(cc: Dcqcn) -> None:
    """One stage of recovery: fast while both counts are low, hyper when both are high."""
    check(cc.limited != 0 and 0 < cc.rate <= cc.target <= cc.line_rate)
    low = min(cc.time_stage, cc.byte_stage)
    if low > cc.rpg_threshold:
        cc.target += (low - cc.rpg_threshold) * cc.rpg_hai_rate * _MBPS
    elif max(cc.time_stage, cc.byte_stage) > cc.rpg_threshold:
        cc.target += cc.rpg_ai_rate * _MBPS
    cc.target = min(cc.target, cc.line_rate)
    # Rounded up, or the last bit/s to the target would never be gained.
    cc.rate = (cc.rate + cc.target + 1) // 2
    if cc.rate >= cc.line_rate:
        cc.limited = 0


@kernel
def advance(cc: Dcqcn, now: int) -> None:
    """Apply all timers that are due by ``now``, in time order."""
    while cc.limited != 0:
        due = cc.increase_time
        if cc.cut_due != 0:
            due = min(due, cc.decrease_time)
        if cc.alpha > 0:
            due = min(due, cc.alpha_time)
        if due > now:
            return
        if cc.alpha > 0 and due == cc.alpha_time:
            cc.alpha = cc.alpha * cc.dce_tcp_g // _UNIT
            cc.alpha_time += cc.dce_tcp_rtt * _US
        elif cc.cut_due != 0 and due == cc.decrease_time:
            _cut(cc, due)
        else:
            cc.time_stage += 1
            cc.increase_time += cc.rpg_time_reset * _US
            _increase(cc)


@kernel
def on_notification(cc: Dcqcn, now: int) -> None:
    """Handle a CNP: raise alpha, and cut the rate now or when the monitoring period ends."""
    advance(cc, now)
    if cc.limited == 0:
        _begin_limit(cc, now)
    else:
        cc.alpha = (cc.alpha * cc.dce_tcp_g + (_UNIT - cc.dce_tcp_g) * ALPHA_ONE) // _UNIT
    cc.alpha_time = now + cc.dce_tcp_rtt * _US
    cc.cut_due = 1
    if now >= cc.decrease_time:
        _cut(cc, now)


@kernel
def allowed_rate(cc: Dcqcn, nbytes: int, now: int) -> int:
    """The rate in bit/s for a packet of ``nbytes`` that leaves now; its bytes are counted."""
    advance(cc, now)
    if cc.limited != 0:
        cc.bytes_left -= nbytes
    while cc.limited != 0 and cc.bytes_left <= 0:
        cc.bytes_left += cc.rpg_byte_reset * _BYTE_UNIT
        cc.byte_stage += 1
        _increase(cc)
    check(0 < cc.rate <= cc.line_rate)
    return int(cc.rate if cc.limited != 0 else cc.line_rate)
