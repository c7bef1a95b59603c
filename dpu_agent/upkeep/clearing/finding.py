"""Finds what a name stands for, and counts the blocks of which that cannot be told.

All functions block, so a task's thread calls them.
"""

from __future__ import annotations

from bisect import bisect
from collections.abc import Iterable
from typing import NamedTuple

import numpy as np

from dpu_agent.base.tenant_names import names_of
from dpu_agent.cache.cursor import pieces
from dpu_agent.conversations.feature import Conversations
from dpu_agent.core.feature import AgentParts
from dpu_agent.segments.requests import Advance
from dpu_agent.tenants.owner_names import OwnerName, namespace_id, tenant_id
from dpu_agent.upkeep.clearing.customer_blocks import CustomerBlocks, find_customer
from dpu_agent.upkeep.clearing.scope import Scope
from dpu_agent.upkeep.clearing.tenant_blocks import TenantBlocks
from kvlane.control.v1.durability_pb2 import TaskOutcome
from kvlane.customers import labelled_customer

_MOST_NAMED = 20
_RANKS_OF = "ranks of "


class Doubt(NamedTuple):
    """The blocks without a hold that may belong to a scope, or to others."""

    cache_blocks: int
    persistent_blocks: int
    tenants: set[str]
    """The tenants that their files name; an empty name for none."""


def blocks_in(parts: AgentParts, scope: Scope, more: Iterable[OwnerName] = ()) -> TenantBlocks:
    """Return the test for a scope's blocks. ``more`` explains the ids of a backup."""
    if labelled_customer(scope.tenant):
        return CustomerBlocks(scope.tenant, parts.sources)
    known = _known_names(parts) if scope.tenant or scope.namespaces else ()
    names = [*more, *map(OwnerName.of_namespace, known)]
    return TenantBlocks(scope.tenant, parts.sources, names, scope.namespaces)


def count_doubtful(parts: AgentParts, whose: TenantBlocks, advance: Advance) -> Doubt:
    """Walk all tiers, unless their owners leave no doubt."""
    blocks, count, persistent, ids = parts.blocks, 0, 0, set[int]()
    for piece in pieces(blocks.stores) if any(map(whose.may_doubt, blocks.stores)) else ():
        advance(0, 0)
        if len((doubtful := piece.only(whose.are_doubtful(piece))).keys):
            doubtful = doubtful.only(~blocks.are_needed(doubtful.keys))
            count += len(doubtful.keys)
            persistent += int(np.count_nonzero(blocks.may_be_persistent(doubtful.keys)))
            ids.update(parts.sources.saved_ids_of(np.unique(doubtful.owners)).tolist())
    tenants = {owner.name for owner in map(whose.name_of, ids) if owner}
    return Doubt(count - persistent, persistent, tenants)


def find_tenant(parts: AgentParts, tenant: str, advance: Advance) -> TaskOutcome:
    """The notes have the tenant and the customer that a name means.

    The outcome is flawed for an unknown name, and then names the known tenants.
    """
    if labelled_customer(tenant):
        return TaskOutcome(notes=[tenant])
    customer, whose = find_customer(parts, tenant, advance), blocks_in(parts, Scope(tenant))
    names = {each for name in _known_names(parts) for each in names_of(name)}
    ids = parts.sources.ids()
    is_known = tenant in names or tenant_id(tenant) in ids
    # An entry with a slash may only stand for the customer.
    if customer and not (is_known and ("/" not in tenant or _has_blocks(parts, whose, advance))):
        return TaskOutcome(notes=[customer])
    if is_known:
        outcome = TaskOutcome(notes=[*filter(None, [customer]), tenant])
    else:
        nameless = ids - {*map(tenant_id, names), *map(namespace_id, names)}
        outcome = _unknown(tenant, {names_of(name)[-1] for name in names}, len(nameless))
    return _with_doubt(outcome, count_doubtful(parts, whose, advance))


def find_namespace(parts: AgentParts, name: str, advance: Advance) -> TaskOutcome:
    """The notes name the namespaces of all ranks, or in a flawed outcome the known ones.

    Other nodes may know other ranks. They find them by the name of the figure that counts these.
    """
    engines = {each.name: each.engine for each in parts.sources.names.listed() if each.is_namespace}
    engine = engines.get(name, name.removeprefix(_RANKS_OF))
    ranks = {each for each in engines if engine and engines[each] == engine}
    if name in engines or namespace_id(name) in parts.sources.ids():
        ranks.add(name)
    outcome = TaskOutcome(notes=sorted(ranks)) if ranks else _unknown(name, set(engines))
    if engines.get(name):
        outcome.figures[_RANKS_OF + engine] = len(ranks)
    whose = blocks_in(parts, Scope("", frozenset(ranks or [name])))
    return _with_doubt(outcome, count_doubtful(parts, whose, advance))


def _known_names(parts: AgentParts) -> set[str]:
    """Return the tenants and namespaces of settings, blocks, sessions, keys and conversations."""
    config, keeper = parts.config(), parts.feature(Conversations).keeper
    names = {*config.tenants, *config.nvmeof.served(), *parts.offload.needed_keys.ids}
    names.update(each.name for each in parts.sources.names.listed())
    if (directory := parts.offload.key_directory) is not None:
        names.update(each.tenant for each in directory.tenants())
    statement = "SELECT DISTINCT namespace FROM conversations"
    rows = parts.on_loop(keeper.run(keeper.ledger.catalogue.run, statement))
    return names.union(namespace for (namespace,) in rows)


def _has_blocks(parts: AgentParts, whose: TenantBlocks, advance: Advance) -> bool:
    for piece in pieces(parts.blocks.stores, once=False):
        advance(0, 0)
        if whose.are_own(piece).any():
            return True
    return False


def _with_doubt(outcome: TaskOutcome, doubt: Doubt) -> TaskOutcome:
    outcome.figures["doubtful_blocks"] = doubt.cache_blocks
    outcome.figures["doubtful_persistent_blocks"] = doubt.persistent_blocks
    return outcome


def _unknown(name: str, known: set[str], nameless: int = 0) -> TaskOutcome:
    """Return the outcome of a search that has failed, which lists the ``known`` names nearby."""
    names = sorted(known)
    first = max(0, min(bisect(names, name) - _MOST_NAMED // 2, len(names) - _MOST_NAMED))
    shown = [*map(repr, names[first : first + _MOST_NAMED])]
    if others := len(names) - len(shown) + nameless:
        shown.append(f"{others} more")
    return TaskOutcome(is_flawed=True, notes=[", ".join(shown) or "none"])
