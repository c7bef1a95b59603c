"""Finds the blocks that hosts would miss if their keys were rewritten in another way.

A block's *mark* is the XOR of its key's first and third word. A rewritten key has the ``tenant_id``
of its namespace there, or of the tenant in ``KeyRules.rewritten``.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator

import numpy as np
from numpy.typing import NDArray

from dpu_agent.base.tenant_names import names_of
from dpu_agent.cache.cursor import pieces
from dpu_agent.core.feature import AgentParts
from dpu_agent.core.value_rules import ValueRules
from dpu_agent.data.fairness.key_rules import KeyRules
from dpu_agent.tenants.owner_names import tenant_id
from dpu_agent.tenants.sources import Sources, marks_of
from dpu_agent.tiers.lower_tier import Mask
from kvlane.capsule import KeyArray, KeyStatus
from kvlane.errors import StorageError
from kvlane.limits import MAX_KEYS_PER_CAPSULE

_ABORTED = KeyStatus.ABORTED
Ids = NDArray[np.uint64]
Choice = Callable[[KeyArray, Ids], Mask]
"""Chooses among blocks by their keys and by ``Sources.ids_of`` their owners."""


def _ids(names: Iterable[str]) -> Ids:
    return np.array([*map(tenant_id, names)], np.uint64)


def every_block(keys: KeyArray, _tenants: Ids) -> Mask:
    """Choose all blocks."""
    return np.ones(len(keys), np.bool_)


def blocks_of(tenants: Iterable[str], sources: Sources) -> Choice:
    """Choose the blocks of some tenants, by their shortest names."""
    chosen = sources.ids_under(tenants)
    return lambda _keys, ids: np.isin(ids, chosen)


def hidden_by(old: KeyRules, new: KeyRules, changed: Iterable[str], sources: Sources) -> Choice:
    """Choose the blocks of the ``changed`` tenants, except those that ``new`` brings to light."""
    tenants = np.append(sources.ids_under(changed), np.uint64(0))  # 0 may be any tenant
    gained = _ids(new.rewritten - old.rewritten)
    return lambda keys, ids: np.isin(ids, tenants) & ~np.isin(marks_of(keys), gained)


def unexplained_by(rules: KeyRules) -> Choice:
    """Choose the blocks that are rewritten for their tenant, although no rule says so."""
    known = _ids(rules.rewritten)
    return lambda keys, ids: (marks_of(keys) == ids) & (ids != 0) & ~np.isin(ids, known)


class HostBlocks:
    """The agent's blocks without the NVMe values, whose keys nothing rewrites. All calls block."""

    def __init__(self, parts: AgentParts) -> None:
        self._parts = parts

    def _walk(self, choice: Choice = every_block) -> Iterator[tuple[KeyArray, Ids]]:
        values = self._parts.feature(ValueRules).known()
        for piece in pieces(self._parts.blocks.stores):
            ids = self._parts.sources.ids_of(piece.owners)
            is_chosen = choice(piece.keys, ids)
            is_chosen[values.places_among(piece.keys)[0]] = False
            if is_chosen.any():
                yield piece.keys[is_chosen], ids[is_chosen]

    def count_promised(self, choice: Choice) -> int:
        """Count the chosen blocks that are persistent or held."""
        blocks = self._parts.blocks
        return sum(
            int(np.count_nonzero(blocks.may_be_persistent(keys) | blocks.are_needed(keys)))
            for keys, _ in self._walk(choice)
        )

    def delete(self, choice: Choice) -> None:
        """Delete the chosen blocks here, so that no later change brings them back."""
        for keys, _ in self._walk(choice):
            for first in range(0, len(keys), MAX_KEYS_PER_CAPSULE):
                some = keys[first : first + MAX_KEYS_PER_CAPSULE]
                if (self._parts.on_loop(self._parts.blocks.delete(some)) == _ABORTED).any():
                    raise StorageError("the SSD tier takes no deletion; check its disks")

    def confirmed(self, rules: KeyRules, *, keeps_unused: bool) -> KeyRules:
        """Return the rules of the tenants that have a rewritten block.

        With ``keeps_unused``, those of tenants without any block stay too.
        """
        if not rules.rewritten:
            return rules
        wanted, marks, owners = _ids(rules.rewritten), set[int](), set[int]()
        for keys, ids in self._walk():
            marks.update(np.intersect1d(marks_of(keys), wanted).tolist())
            owners.update(np.unique(ids).tolist())
        kept = {names_of(name)[-1] for name in rules.rewritten if tenant_id(name) in marks}
        for tenant in rules.differences(KeyRules()) if keeps_unused else ():
            if owners.isdisjoint(self._parts.sources.ids_under([tenant]).tolist()):
                kept.add(tenant)
        return KeyRules().taking(rules, kept)
