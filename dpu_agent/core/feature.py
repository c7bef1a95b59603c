"""The protocol of an agent's features, and the parts that they are handed.

``runtime/features.py`` lists them. Start, stop, reload, ``doctor``, status, metrics, the scrub and
the rebuild walk that list, so a feature overrides only the steps in which it has a part.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable, Mapping
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path
from typing import Any, ClassVar, cast

from dpu_agent.base.counters import FigureGroup, Values
from dpu_agent.base.environment import Environment
from dpu_agent.base.interface import AgentStats
from dpu_agent.base.supervisor import Loop
from dpu_agent.config import AgentConfig
from dpu_agent.control.server import AddService
from dpu_agent.core.agent import Agent
from dpu_agent.core.local_blocks import LocalBlocks
from dpu_agent.core.long_tasks import LongTasks
from dpu_agent.core.open_tiers import OpenedTiers
from dpu_agent.data.fairness.shares import Fairness
from dpu_agent.offload.opening import Offload
from dpu_agent.segments.segment_log import SegmentLog
from dpu_agent.tenants.sources import Sources
from dpu_agent.tiers.policy_memory import PolicyMemory
from dpu_agent.tiers.ssd.nvme import NvmeTier
from kvlane.capsule import KeyArray
from kvlane.control.v1.durability_pb2 import TaskOutcome

Check = tuple[str, Callable[[], object]]
"""A name for ``doctor``, and a function that changes nothing and raises what the start would."""


@dataclass(frozen=True)
class AgentParts:
    """The parts of an agent that its features use."""

    agent: Agent
    tiers: OpenedTiers
    blocks: LocalBlocks
    learnt: PolicyMemory
    offload: Offload
    sources: Sources
    fairness: Fairness
    tasks: LongTasks
    config: Callable[[], AgentConfig]
    """Returns the settings that are in force."""
    environment: Environment
    loop: asyncio.AbstractEventLoop
    after_stop: ExitStack
    """Closes the NICs and ports that lanes use, once those have stopped."""
    features: list[Feature]
    """The features that the settings turn on, in the order of the list."""

    @property
    def files(self) -> NvmeTier | None:
        """The nvme tier."""
        return self.tiers.files

    def feature[T](self, kind: Callable[..., T]) -> T:
        """Return an earlier feature that is always on, by its class or by a protocol."""
        assert isinstance(kind, type)
        return cast(T, next(each for each in self.features if isinstance(each, kind)))

    async def renew(self, keys: KeyArray) -> None:
        """Write damaged blocks again, from memory or from other members, or else drop them."""
        facts = self.blocks.owners(keys), self.blocks.may_be_persistent(keys)
        await self.blocks.renew(keys)
        await self.agent.replicas.rescue(keys, *facts)

    def on_loop[T](self, work: Coroutine[Any, Any, T]) -> T:
        """Run work on the agent's loop from another thread, and wait for it."""
        return asyncio.run_coroutine_threadsafe(work, self.loop).result()


# ruff: noqa: ARG002, ARG004 - the defaults use no argument


class Feature:
    """One feature. Its methods run on the agent's loop unless they say otherwise."""

    COUNTERS: ClassVar[FigureGroup] = FigureGroup("", "")
    RELOADABLE: ClassVar[tuple[str, ...]] = ()
    """The patterns of its settings that a running agent may change."""

    # From the settings alone

    @staticmethod
    def is_on(config: AgentConfig) -> bool:
        """Return whether the settings use the feature. If not, no other method is called."""
        return True

    @staticmethod
    def checks(config: AgentConfig) -> Iterable[Check]:
        """Return a check for each cause with which it would stop the start."""
        return ()

    @staticmethod
    def addresses(config: AgentConfig) -> Mapping[str, str]:
        """Return its TCP listeners as ``host:port``, each by a name for errors."""
        return {}

    @staticmethod
    def kernel_sets(config: AgentConfig) -> Iterable[str]:
        """Name the sets of kernels that it calls."""
        return ()

    @staticmethod
    def drain_ms(config: AgentConfig) -> int:
        """Return the longest time that ``drain`` takes."""
        return 0

    # The start, in this order

    @staticmethod
    def prepare(config: AgentConfig) -> None:
        """Act on the directories before the log is opened."""

    @staticmethod
    def held_keys(log: SegmentLog) -> Iterable[bytes]:
        """Name the blocks that a start with too little room keeps first."""
        return ()

    def __init__(self, parts: AgentParts) -> None:
        """Open its files, ports and lanes, or raise a ``KvlaneError``."""
        self.parts = parts

    async def open(self) -> None:
        """Do the work that must end before any host is served."""

    def services(self) -> Iterable[AddService]:
        """Return its gRPC services."""
        return ()

    async def start(self, control: str) -> Mapping[str, Any]:
        """Begin to serve beside the ``control`` address; return its fields of ``Ready``."""
        return {}

    def loops(self) -> Mapping[str, Loop]:
        """Return its background loops by name, which the supervisor keeps running."""
        return {}

    # While the agent runs

    def check_reload(self, config: AgentConfig) -> None:
        """Raise ``ConfigError`` to refuse reloaded settings, before anything has changed."""

    async def reconfigure(self, config: AgentConfig) -> None:
        """Apply reloaded settings."""

    def causes(self) -> Mapping[str, str]:
        """Return the causes of its present conditions by name."""
        return {}

    def counters(self) -> Values:
        """Return the values of ``COUNTERS``. Without any, it has no metrics.

        A scrape's thread calls this too, so that a stalled loop still has metrics.
        """
        return {}

    async def add_to_status(self, stats: AgentStats) -> None:
        """Add its figures to a status. A feature whose ``counters`` block overrides this."""
        values = self.counters()
        stats.device_counters.update({n: v for n, v in values.items() if isinstance(v, int)})
        stats.trouble_counters.extend(self.COUNTERS.troubles())

    def scrub(self, outcome: TaskOutcome) -> None:
        """Check and repair its own files, and add to the outcome. Runs in the scrub's thread."""

    def add_folder(self, folder: Path) -> None:
        """Prepare a directory that is being rebuilt. Runs in the rebuild's thread."""

    # The stop, in this order

    async def drain(self) -> None:
        """Finish work that needs the lanes, after the last session has ended."""

    async def stop(self) -> None:
        """End its activity. All features are still open; ``open`` may have failed."""

    async def close(self) -> None:
        """Close its files, in the reverse order of the list. The tiers are still open."""
