"""Samples an agent's tier metrics during a replay.

Lookups and the hosts' bytes are those of the replay's namespace. The other metrics have no such
label, and cover all hosts.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections import defaultdict
from collections.abc import AsyncIterator, Callable, Mapping, Sequence
from contextlib import closing
from dataclasses import dataclass, field, replace
from http import HTTPStatus
from http.client import HTTPConnection, HTTPException
from itertools import pairwise

from prometheus_client.parser import text_string_to_metric_families

from dpu_agent.base.tier_sizes import DRAM
from kvlane.base.seams import Clock
from kvlane.base.settings.config import parse_endpoint
from kvlane.base.text.plain_text import plain_text
from kvlane.errors import AgentUnreachableError, ConfigError

_TIMEOUT_S = 10.0
_MOST_REFUSAL_CHARACTERS = 400
_REMEDY = "give --metrics the address of the agent's dashboard, which is its metrics.listen"
_NAMES = {"memory": DRAM}
"""The command line's name for a tier that the metrics name differently."""
_LATENCY = "kvlane_command_latency_seconds_bucket"
_GROUPS = {
    ("kvlane_lookup_hits_total", "match"): {"hits": "tier", "looked_up": "tier"},
    ("kvlane_lookup_misses_total", "match"): {"looked_up": "tier"},
    ("kvlane_host_bytes_total", ""): {"host_bytes": "direction"},
    ("kvlane_tier_moved_bytes_total", ""): {"moved_bytes": "direction"},
    ("kvlane_prefetched_blocks_total", ""): {"prefetched": "tier"},
    ("kvlane_prefetch_blocks_total", ""): {"prefetch": "outcome"},
    ("kvlane_prefetch_bytes_total", ""): {"prefetch_bytes": "outcome"},
    ("kvlane_evicted_blocks_total", ""): {"evicted": "tier"},
    ("kvlane_dropped_blocks_total", ""): {"lost": "tier"},
    ("kvlane_damaged_blocks_total", ""): {"lost": "tier"},
}
"""For each metric and operation: the groups that its samples add to, and the label to sum by."""
_OF_NAMESPACE = ("hits", "host_bytes")
_FIRST_INTERVAL_S = 0.1
_MOST_SAMPLES = 60


@dataclass(frozen=True, slots=True)
class TierCounts:
    """An agent's counts since its start."""

    groups: Mapping[str, Mapping[str, int]]
    """Counts by group, then by tier, direction or outcome. ``hits`` and ``looked_up`` count keys of
    MATCH; a key that misses in one tier is looked up in the next."""
    retrieves: Mapping[str, Mapping[float, int]]
    """Cumulative histogram of RETRIEVE latency in microseconds, by the tier waited for."""


def metrics_address(given: str) -> str:
    """Return the ``host:port`` of itself or of the dashboard's URL, or raise ``ConfigError``."""
    address = given.removeprefix("http://").partition("/")[0]
    try:
        parse_endpoint(address)
    except ConfigError as error:
        raise ConfigError(
            f"--metrics {given!r} is neither host:port nor http://host:port; {_REMEDY}"
        ) from error
    return address


def read_counts(address: str, namespace: str) -> TierCounts:
    """Scrape the metrics at ``host:port``, or raise ``AgentUnreachableError``."""
    no_agent = f"no metrics at {address}: another service has that port; {_REMEDY}"
    try:
        # urllib would use a proxy from the environment, even for loopback.
        with closing(HTTPConnection(address, timeout=_TIMEOUT_S)) as connection:
            connection.request("GET", "/metrics")
            response = connection.getresponse()
            text = response.read().decode()
        if response.status == HTTPStatus.FORBIDDEN:
            refusal = plain_text(text.strip()[:_MOST_REFUSAL_CHARACTERS])
            raise AgentUnreachableError(f"no metrics at {address}: {refusal}")
        counts = parse_counts(text, namespace)
    except (HTTPException, ValueError) as error:  # their texts quote the answer's bytes
        raise AgentUnreachableError(no_agent) from error
    except OSError as error:
        cause = error.strerror or error
        raise AgentUnreachableError(f"no metrics at {address}: {cause}; {_REMEDY}") from error
    if not counts.groups:
        raise AgentUnreachableError(no_agent)
    return counts


def parse_counts(text: str, namespace: str) -> TierCounts:
    """Parse metrics in Prometheus's text format, without those of other namespaces."""
    groups: dict[str, dict[str, int]] = defaultdict(lambda: defaultdict(int))
    retrieves: dict[str, dict[float, int]] = defaultdict(dict)
    for family in text_string_to_metric_families(text):
        for sample in family.samples:
            labels = sample.labels
            if labels.get("namespace", namespace) != namespace:
                continue
            operation = labels.get("operation", "")
            for group, label in _GROUPS.get((sample.name, operation), {}).items():
                groups[group][_NAMES.get(labels[label], labels[label])] += int(sample.value)
            if sample.name == _LATENCY and operation == "retrieve" and labels["le"] != "+Inf":
                tier = _NAMES.get(labels["tier"], labels["tier"])
                retrieves[tier][float(labels["le"]) * 1e6] = int(sample.value)
    return TierCounts({name: dict(counts) for name, counts in groups.items()}, dict(retrieves))


@dataclass(frozen=True, slots=True)
class TierRecord:
    """The increase of an agent's counts in each window between two samples."""

    end_seconds: Sequence[float] = ()
    blocks_asked: Sequence[int] = ()
    """Keys of the namespace's MATCH commands."""
    groups: Mapping[str, Mapping[str, Sequence[int]]] = field(default_factory=dict)
    """Increases, keyed like ``TierCounts.groups``."""
    retrieve_us: Mapping[str, Sequence[tuple[float, float]]] = field(default_factory=dict)
    """Distribution of RETRIEVE latency by tier, as (microseconds, cumulative share)."""
    lacks_end: bool = False
    """Whether the final sample failed."""

    def total(self, group: str, name: str) -> int:
        """Return a count's sum over all windows."""
        return sum(self.groups.get(group, {}).get(name, ()))

    def without_namespace(self) -> TierRecord:
        """Return only the counts of the whole agent."""
        groups = {name: each for name, each in self.groups.items() if name not in _OF_NAMESPACE}
        return replace(self, blocks_asked=(), groups=groups)


class TierWatch:
    """Samples an agent's counts at growing intervals, so that any replay keeps a few dozen."""

    def __init__(self, read: Callable[[], TierCounts], clock: Clock) -> None:
        """``read`` may block; it is called in a thread."""
        self._read = read
        self._clock = clock
        self._interval_s = _FIRST_INTERVAL_S
        self._samples: list[tuple[int, TierCounts]] = []
        self._lacks_end = False

    @contextlib.asynccontextmanager
    async def watching(self) -> AsyncIterator[None]:
        """Sample at entry, at exit and in between.

        Only the first sample raises ``AgentUnreachableError``; a later error would lose the result.
        """
        await self.take()
        task = asyncio.create_task(self._keep_sampling())
        try:
            yield
        finally:
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)
        self._lacks_end = not await self._try_sample()

    async def _keep_sampling(self) -> None:
        while True:
            await asyncio.sleep(self._interval_s)
            # An agent that is too busy to answer now may do so the next time.
            await self._try_sample()

    async def _try_sample(self) -> bool:
        try:
            await self.take()
        except AgentUnreachableError:
            return False
        return True

    async def take(self) -> None:
        """Take one sample."""
        counts = await asyncio.get_running_loop().run_in_executor(None, self._read)
        self._samples.append((self._clock(), counts))
        if len(self._samples) > _MOST_SAMPLES:
            self._samples = self._samples[::2]
            self._interval_s *= 2

    def record(self) -> TierRecord:
        """Return the differences between consecutive samples."""
        if len(self._samples) < 2:
            return TierRecord(lacks_end=self._lacks_end)
        start_ns, first = self._samples[0]
        last = self._samples[-1][1]
        groups = {
            group: {name: self._steps(group, name) for name in names}
            for group, names in last.groups.items()
        }
        looked_up = groups.pop("looked_up", {})
        return TierRecord(
            end_seconds=[(now - start_ns) / 1e9 for now, _ in self._samples[1:]],
            # The top tier sees every lookup, so it has the largest count.
            blocks_asked=max(looked_up.values(), key=sum, default=()),
            groups=groups,
            retrieve_us={
                tier: _shares(times, first.retrieves.get(tier, {}))
                for tier, times in last.retrieves.items()
            },
            lacks_end=self._lacks_end,
        )

    def _steps(self, group: str, name: str) -> list[int]:
        sums = [counts.groups.get(group, {}).get(name, 0) for _, counts in self._samples]
        return [after - before for before, after in pairwise(sums)]


def _shares(
    times: Mapping[float, int], before: Mapping[float, int]
) -> Sequence[tuple[float, float]]:
    """Return the cumulative distribution of the histogram's increase since ``before``."""
    added = [(us, count - before.get(us, 0)) for us, count in sorted(times.items())]
    whole = added[-1][1] if added else 0
    some = [(us, count / whole) for us, count in added if count]
    ends = [us for us, share in some if share == 1]
    return [(us, share) for us, share in some if us <= ends[0]]
