"""The parts of an agent that the thread of a backup or a restore uses."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass, field
from typing import Any

from dpu_agent.base.key_set import KeySet
from dpu_agent.conversations.collection import Reprieve
from dpu_agent.conversations.keeper import Keeper
from dpu_agent.core.feature import AgentParts
from dpu_agent.core.value_rules import ValueRules


@dataclass(frozen=True)
class BackupParts(AgentParts):
    """The shared parts, the conversations and the NVMe values."""

    keeper: Keeper
    values: ValueRules
    once_persistent: KeySet = field(default_factory=KeySet)
    """The persistent blocks that a restore has brought to an agent without files."""

    def in_ledger[T](self, function: Callable[..., T], *arguments: Any) -> T:
        """Call a function in the ledger's thread, and wait for it."""
        return self.on_loop(self.keeper.run(function, *arguments))

    @contextmanager
    def without_collection(self, only: KeySet | None = None) -> Iterator[None]:
        """Put off the collection of all blocks, or of ``only`` some."""
        self.in_ledger(self.keeper.collection.spare, reprieve := Reprieve(only))
        try:
            yield
        finally:
            self.in_ledger(self.keeper.collection.free_spared, reprieve)
