"""The rule for flows, on simulated links: it keeps further flows only if the total rate rises."""

from collections import deque
from dataclasses import dataclass
from random import Random

import pytest

from host_driver.command_queue import _spread_kernels as kernels
from host_driver.command_queue.records import SPREAD_RULE
from kvlane.transport.verbs.records import new_records

MIB = 1 << 20
CALL_BYTES = 16 * MIB
TIMEOUT_NS = 200_000_000
FLOWS = 4
SEEDS = range(8)


@dataclass(frozen=True)
class Link:
    """Each pair has the value for one flow, and that for all."""

    mb_per_s: tuple[int, int]
    timeouts: tuple[float, float] = (0, 0)
    """The chance that a call waits for a retransmission."""
    jitter: float = 0.03
    slow_start: tuple[int, ...] = (3,)
    """The factors by which the first spread calls take longer."""


FEW_CORES = Link((3000, 2700))
MANY_CORES = Link((3000, 20_000), jitter=0.2)
FAR = Link((300, 650), jitter=0.1)
CAPPED_FLOWS = Link((600, 2400), jitter=0.1)
BOTTLENECK = Link((120, 120))
SHALLOW_QUEUE = Link((120, 120), timeouts=(0.02, 0.15))
LOSSY = Link((500, 600), timeouts=(0.15, 0.5), jitter=0.2)


class Host:
    """Makes calls with pauses between them, and keeps ``depth`` of them in flight."""

    def __init__(self, seed, depth=1):
        self._records = new_records(SPREAD_RULE, 1)
        self._address = self._records.ctypes.data
        self._rng, self._depth = Random(seed), depth
        self._now_ns, self._sent, self._spread_calls = 0, deque(), 0
        self.flow_count = FLOWS

    def call(self, link, count):
        """Return for each call whether the rule has spread it."""
        ways = []
        for _ in range(count):
            if not self._sent:
                self._now_ns += self._rng.randrange(10 * TIMEOUT_NS)
            ways.append(int(self._records.spreads[0]))
            self._sent.append(ways[-1] if self.flow_count > 1 else 0)
            kernels.note_sent(self._address, self._now_ns, CALL_BYTES)
            if len(self._sent) == self._depth:
                self._answer(link, self._sent.popleft())
        return ways

    def _answer(self, link, way):
        took_ns = 1000 * CALL_BYTES / link.mb_per_s[way] * self._rng.lognormvariate(0, link.jitter)
        self._spread_calls = self._spread_calls + 1 if way else 0
        took_ns *= dict(enumerate(link.slow_start, 1)).get(self._spread_calls, 1)
        self._now_ns += int(took_ns) + TIMEOUT_NS * (self._rng.random() < link.timeouts[way])
        pieces = FLOWS if way else 1
        for _ in range(pieces):
            nbytes = CALL_BYTES // pieces
            kernels.note_answered(self._address, self._now_ns, nbytes, nbytes, self.flow_count)


def share(ways):
    return sum(ways) / len(ways)


@pytest.mark.parametrize("seed", SEEDS)
def test_threads_without_processors_are_seldom_tried(seed):
    assert share(Host(seed).call(FEW_CORES, 300)) < 0.04


@pytest.mark.parametrize("seed", SEEDS)
@pytest.mark.parametrize("link", [FAR, CAPPED_FLOWS, MANY_CORES])
def test_flows_that_raise_the_rate_are_kept_from_the_fourth_call_on(link, seed):
    ways = Host(seed).call(link, 300)
    assert all(ways[3:30])
    assert share(ways) > 0.96


@pytest.mark.parametrize("slow_start", [(4, 4), (8, 4, 2), (16, 8, 4, 2)])
def test_a_slow_start_of_several_calls_does_not_lose_the_trial(slow_start):
    assert all(Host(seed=0).call(Link((300, 450), slow_start=slow_start), 30)[3:])


@pytest.mark.parametrize("seed", SEEDS)
def test_trials_behind_a_bottleneck_become_rarer_than_one_call_in_a_hundred(seed):
    host = Host(seed)
    assert sum(host.call(BOTTLENECK, 50)) == 2 * kernels.TRIAL_SAMPLES
    assert 0 < share(host.call(BOTTLENECK, 1500)) < 0.01


@pytest.mark.slow
@pytest.mark.parametrize("link", [SHALLOW_QUEUE, LOSSY])
def test_flows_that_add_timeouts_are_seldom_used(link):
    shares = [share(Host(seed).call(link, 2000)) for seed in range(20)]
    assert share(shares) < 0.03
    assert max(shares) < 0.15


@pytest.mark.slow
@pytest.mark.parametrize("depth", [2, 8])
@pytest.mark.parametrize(("link", "way"), [(FAR, 1), (CAPPED_FLOWS, 1), (BOTTLENECK, 0)])
def test_a_session_that_is_never_idle_finds_the_faster_way(link, way, depth):
    for seed in SEEDS:
        assert share(Host(seed, depth).call(link, 3000)) == pytest.approx(way, abs=0.08)


@pytest.mark.parametrize("seed", SEEDS[:3])
@pytest.mark.parametrize(
    ("before", "after", "way", "within_calls"),
    [
        (FEW_CORES, FAR, 1, 12),
        (FEW_CORES, BOTTLENECK, 0, 12),
        (FAR, BOTTLENECK, 0, 20),
        (FAR, FEW_CORES, 0, kernels.LONGEST_STAY_SAMPLES),
        (BOTTLENECK, FAR, 1, kernels.LONGEST_STAY_SAMPLES),
    ],
)
def test_the_rule_follows_a_link_that_changes(before, after, way, within_calls, seed):
    host = Host(seed)
    host.call(before, 400)
    host.call(after, within_calls)
    assert share(host.call(after, 100)) == pytest.approx(way, abs=0.07)


def test_a_trial_waits_for_the_further_flows():
    host = Host(seed=0)
    host.flow_count = 1
    assert all(host.call(FAR, 50)[kernels.TRIAL_SAMPLES :])
    host.flow_count = FLOWS
    assert all(host.call(FAR, 20))
