"""The scheduler side's record of one request."""

from __future__ import annotations

from dataclasses import dataclass, field
from functools import partial
from typing import Any, NamedTuple

from host_driver.integrations.vllm.protocol.groups import CacheGroups, Ends
from host_driver.integrations.vllm.scheduler.handover import Handover
from host_driver.integrations.vllm.scheduler.lookup import Hit, Names
from host_driver.integrations.vllm.scheduler.request_lookups import Lookup
from host_driver.integrations.vllm.scheduler.request_params import RequestParams


class Choice(NamedTuple):
    """The load rule's answer for a request's hit."""

    hit: range
    end: int
    """The length up to which the hit is loaded."""
    made_s: float


@dataclass(slots=True)
class Tracked:
    """One request, from its arrival to its end. All counts are tokens."""

    request: Any
    groups: CacheGroups
    params: RequestParams
    adapter: bytes
    """The LoRA adapter's suffix."""
    epoch: bytes
    customer: bytes = b""
    """The suffix that puts its customer into its keys."""
    awaits_epoch: bool = False
    """Whether ``epoch`` is a private one that stands in until the engine's is known."""
    handover: Handover | None = None
    lookup: Lookup | None = None
    restarts: int = 0
    """The lookups that a change of the engine's own hit has made useless."""
    unchecked: Lookup | None = None
    """The followed lookup, until the blocks before its start are known to be stored, or saved."""
    hit: Hit | None = None
    """The lookup's answer that the counts below follow."""
    is_settled: bool = False
    """Whether a load has failed, so that no lookup follows until it has run."""
    choice: Choice | None = None
    """Kept until the request runs."""
    stored: int = 0
    """The length of the hit."""
    shared: int = 0
    """The length of the stored full attention, if it goes beyond the hit."""
    planned: int = 0
    """The length of the prefix that is stored or planned to be saved."""
    local: int = 0
    """The length of the hit in vLLM's own cache at the last query."""
    loading: list[int] = field(default_factory=list)
    """The ids of the blocks being loaded, which follow the local ones."""
    states: set[int] = field(default_factory=set)
    """The lengths at which it has saved its states."""
    windows: dict[int, set[int]] = field(default_factory=dict)
    """For each group of windows, the positions of the blocks that it has saved."""
    saves: int = 0
    """The number of its unfinished saves."""
    has_ended: bool = False
    has_run: bool = False
    """Whether it has been in a step since it last waited. Until then, vLLM counts tokens as
    computed that this connector or another is still loading."""

    @property
    def suffix(self) -> bytes:
        """Appended to each block hash."""
        return self.customer + self.adapter + self.epoch

    @property
    def named_tokens(self) -> int:
        """The tokens whose blocks have names so far."""
        return self.groups.named_tokens(len(self.request.block_hashes))

    def names(self, group: int, blocks: range | Ends) -> list[bytes]:
        """Return the names of some of its blocks."""
        return self.groups.names(self.request.block_hashes, self.suffix, group, blocks)

    def names_up_to(self, group: int, blocks: range, end: int) -> list[bytes]:
        """Like ``names``, but the last block is unfinished if ``end`` lies within it."""
        if not end % self.groups.hit_tokens:
            return self.names(group, blocks)
        return self.names(group, blocks[:-1]) + self.names(group, Ends([end]))

    def frozen_names(self) -> Names:
        """Return ``names`` for another thread, which may use them while the request grows."""
        return partial(self.groups.names, list(self.request.block_hashes), self.suffix)
