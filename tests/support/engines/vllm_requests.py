"""vLLM's requests and steps as its scheduler shows them to a connector, without vLLM."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import Future
from dataclasses import dataclass, field
from types import SimpleNamespace
from typing import Any

import numpy as np

from host_driver.integrations.generations import Generations
from host_driver.integrations.vllm.protocol.groups import FULL, CacheGroup, CacheGroups
from host_driver.integrations.vllm.scheduler.held_blocks import HeldBlocks
from host_driver.integrations.vllm.scheduler.lookup import StoredParts
from host_driver.integrations.vllm.scheduler.side import Duties, SchedulerSide
from kvlane.keys import adopted_key

BLOCK_TOKENS = 4
PLAIN = CacheGroups((CacheGroup(FULL, BLOCK_TOKENS),), BLOCK_TOKENS)


class AtOnce:
    """An executor without a thread, so that a seed gives the same again."""

    def __init__(self, *_: object, **__: object) -> None:
        """As the real one."""

    def submit(self, work: Any, *told: Any) -> Future[Any]:
        done: Future[Any] = Future()
        done.set_result(work(*told))
        return done

    def shutdown(self, **_: object) -> None:
        """Nothing is under way."""


@dataclass
class FakeRequest:
    """The request fields that the connector reads, with token counts instead of tokens."""

    request_id: str
    num_tokens: int
    num_computed_tokens: int = 0
    num_in_flight_tokens: int = 0
    lora_request: Any = None
    skip_reading_prefix_cache: bool = False
    shared_prefix_boundary: int = 0
    text: str = "text"
    num_prompt_tokens: int = 1
    session_id: Any = None
    kv_transfer_params: Any = None
    kv_hints: Any = None
    status: Any = field(default_factory=lambda: SimpleNamespace(name="WAITING"))

    @property
    def block_hashes(self) -> list[bytes]:
        """One for each full block."""
        count = self.num_tokens // BLOCK_TOKENS
        return [f"{self.text} {index}".encode().ljust(32) for index in range(count)]


@dataclass
class FakeBlocks:
    """Blocks of the requests of a step."""

    by_request: dict[str, Any]
    boundary_state_offloads: dict[str, list[tuple[int, int, int]]]

    def get_block_ids(self, request_id: str) -> tuple[list[int], ...]:
        """Return the block ids of each cache group; a list stands for the only one."""
        tables = self.by_request[request_id]
        return tables if isinstance(tables, tuple) else (tables,)


class FakePool:
    """vLLM's pool, with only the connector's references."""

    def __init__(self) -> None:
        self.blocks = [SimpleNamespace(ref_cnt=0) for _ in range(512)]

    @property
    def held(self) -> list[int]:
        return [number for number, block in enumerate(self.blocks) if block.ref_cnt]

    def touch(self, blocks: Iterable[Any]) -> None:
        for block in blocks:
            block.ref_cnt += 1

    def free_blocks(self, blocks: Iterable[Any]) -> None:
        for block in blocks:
            assert block.ref_cnt > 0
            block.ref_cnt -= 1


def new_side(link, roots, deadline_s=60, *, groups=PLAIN, pool=None, **duties) -> SchedulerSide:
    """A scheduler side with one worker for each root."""
    held = HeldBlocks(pool or FakePool(), len(roots))
    parts = [StoredParts([(link, roots)])] * len(groups.each)
    return SchedulerSide(parts, groups, held, deadline_s, Duties(**duties))


@dataclass
class FakeStep:
    """The scheduler's output for one step."""

    num_scheduled_tokens: dict[str, int] = field(default_factory=dict)
    blocks: dict[str, Any] = field(default_factory=dict)
    preempted_req_ids: set[str] | None = None
    states: dict[str, list[tuple[int, int, int]]] = field(default_factory=dict)

    @property
    def kv_connector_block_state(self) -> FakeBlocks:
        """Where the blocks lie."""
        return FakeBlocks(self.blocks, self.states)


class FakeLink:
    """A connection to an agent that holds keys, or that is away."""

    def __init__(self, stored: dict[bytes, bytes] | None = None) -> None:
        self.stored = {} if stored is None else stored
        self.generations = Generations(0)
        self.is_up = True
        self.pipeline = ""
        self.asked: list[int] = []
        self.hinted: list[int] = []

    def call(self, operation: Callable[[Any], Any], otherwise: Any) -> Any:
        """As ``AgentLink`` does."""
        return operation(self) if self.is_up else otherwise

    def match_each(self, chains: Sequence[Sequence[bytes]]) -> Any:
        """The unbroken prefix of each chain."""
        self.asked.append(len(chains[0]))
        found = [[bytes(key) in self.stored for key in chain] + [False] for chain in chains]
        return np.array([chain.index(False) for chain in found])

    def match_chains(self, chains: Sequence[Sequence[bytes]], _mark: int) -> Any:
        return self.call(lambda dpu: dpu.match_each(chains), None)

    def probe(self, keys: Sequence[bytes]) -> Any:
        """Which keys are there."""
        return np.array([bytes(key) in self.stored for key in keys], bool) if self.is_up else None

    def hint_chains(self, chains) -> None:
        self.hinted.append(len(chains[0]))

    def close(self) -> None:
        """Nothing is open."""


def store_names(link: FakeLink, roots: Sequence[bytes], names: Sequence[bytes]) -> None:
    """Put blocks of all ranks there."""
    for root in roots:
        link.stored.update({adopted_key(root, name): b"block" for name in names})
