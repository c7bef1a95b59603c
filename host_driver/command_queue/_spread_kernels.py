"""The rule that spreads a session's large commands over its flows only while that is faster.

It measures the session's rate with one flow and with all, keeps the faster way, and tries the
other ever more seldom. It has no clock: its caller passes the time.
"""

from __future__ import annotations

from host_driver.command_queue.records import SpreadRule
from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native.rawmem import accessor
from kvlane.kernels.native.records import Address

SAMPLE_BYTES = 8 << 20
_SAMPLE_BACKLOGS = 4
"""A sample has so many times the bytes in flight at its end, which have partly moved already."""
TRIAL_SAMPLES = 3
"""The first is not counted: it has the other way's commands, and TCP's slow start."""
_RAMP_PERCENT = 150
"""A trial goes on while its rate rises so fast, because slow start may outlast a sample."""
FIRST_STAY_SAMPLES = 32
LONGEST_STAY_SAMPLES = 1024
_STAY_GROWTH = 8
_REMEMBERED_SAMPLES = 16
_LEAST_GAIN_PERCENT = 110
_SLUMP_PERCENT = 200
"""One flow that has won is left early only for this gain, because each timeout lowers its rate."""

rule_at = accessor(SpreadRule)


@kernel
def _bytes_per_ms(nbytes: int, ns: int) -> int:
    return 1000 * int(nbytes) // (int(ns) // 1000 + 1)


@kernel
def _change_way(rule: SpreadRule, bytes_per_ms: int) -> None:
    rule.spreads = 1 - rule.spreads
    rule.samples, rule.other_bytes_per_ms = 0, bytes_per_ms
    rule.stay_samples, rule.other_stay_samples = rule.other_stay_samples, rule.stay_samples


@kernel
def _is_other_way_better(rule: SpreadRule, bytes_per_ms: int) -> bool:
    other = int(rule.other_bytes_per_ms)
    if rule.spreads:
        return 100 * bytes_per_ms < _LEAST_GAIN_PERCENT * other
    percent = _LEAST_GAIN_PERCENT if rule.samples == TRIAL_SAMPLES else _SLUMP_PERCENT
    return other == 0 or 100 * other > percent * bytes_per_ms


@kernel
def _take_sample(rule: SpreadRule) -> None:
    rule.samples += 1
    if rule.samples == 1:
        rule.recent_bytes = rule.recent_ns = 0
        return
    latest = _bytes_per_ms(rule.sample_bytes, rule.sample_ns)
    earlier = _bytes_per_ms(rule.recent_bytes, rule.recent_ns)
    if rule.samples == TRIAL_SAMPLES and 100 * latest > _RAMP_PERCENT * earlier:
        rule.samples -= 1
        rule.recent_bytes = rule.recent_ns = 0
    rule.recent_bytes += rule.sample_bytes - rule.recent_bytes // _REMEMBERED_SAMPLES
    rule.recent_ns += rule.sample_ns - rule.recent_ns // _REMEMBERED_SAMPLES
    bytes_per_ms = _bytes_per_ms(rule.recent_bytes, rule.recent_ns)
    if rule.samples < TRIAL_SAMPLES:
        return
    stay_samples = max(int(rule.stay_samples), FIRST_STAY_SAMPLES)
    if _is_other_way_better(rule, bytes_per_ms):
        _change_way(rule, bytes_per_ms)
    elif rule.samples >= stay_samples:
        rule.stay_samples = min(_STAY_GROWTH * stay_samples, LONGEST_STAY_SAMPLES)
        rule.other_stay_samples = 0
        _change_way(rule, bytes_per_ms)


@kernel
def note_sent(address: Address[SpreadRule], now_ns: int, room_bytes: int) -> None:
    """Count a large command as in flight."""
    rule = rule_at(address, 0)
    if rule.open_bytes == 0:
        rule.counted_until_ns = now_ns
    rule.open_bytes += room_bytes


@kernel
def note_answered(
    address: Address[SpreadRule], now_ns: int, room_bytes: int, moved_bytes: int, flow_count: int
) -> None:
    """Count a large command's response. This may change ``spreads``."""
    rule = rule_at(address, 0)
    check(0 < room_bytes <= rule.open_bytes)
    rule.open_bytes -= room_bytes
    rule.sample_bytes += moved_bytes
    rule.sample_ns += now_ns - rule.counted_until_ns
    rule.counted_until_ns = now_ns
    if rule.sample_bytes < max(SAMPLE_BYTES, _SAMPLE_BACKLOGS * rule.open_bytes):
        return
    if rule.spreads and flow_count == 1:  # the trial begins when further flows are open
        rule.samples = 0
    else:
        _take_sample(rule)
    rule.sample_bytes = rule.sample_ns = 0
