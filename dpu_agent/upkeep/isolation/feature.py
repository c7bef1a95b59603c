"""The rewriting of keys as a feature of the agent.

Invariants:
- The rules change only while no session of an affected tenant is open, and the files have them
  before the next one opens.
- A change hides no block: it is refused for persistent and held ones, and deletes the others.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Collection, Iterator
from contextlib import suppress
from pathlib import Path

import numpy as np

from dpu_agent.base.tenant_names import names_of
from dpu_agent.config import AgentConfig
from dpu_agent.core.feature import AgentParts, Check, Feature
from dpu_agent.data.fairness.key_rules import KeyRules
from dpu_agent.segments.entry_list import Life
from dpu_agent.tenants.isolation import IsolationRecord
from dpu_agent.tenants.owner_names import FILE_NAME, OwnerName, OwnerNames, has_tag, tenant_id
from dpu_agent.tiers.ssd.nvme import readable_directories
from dpu_agent.upkeep.isolation.hidden_blocks import (
    Choice,
    HostBlocks,
    blocks_of,
    every_block,
    hidden_by,
    unexplained_by,
)
from kvlane.errors import ConfigError, DrainingError, StorageError
from kvlane.limits import MAX_OWNER_NAMES

CONSENT = "accept-policy-change"
"""The operator creates this file in a directory, so that a start deletes the blocks it hides."""
_ADMISSION_S, _LOOK_EVERY_S = 3.0, 0.02

_log = logging.getLogger(__name__)


class Peers:
    """The other members of a cluster. This class stands for none."""

    def dispute(self, namespace: str) -> str:
        """Return the reason for which a namespace's keys are not agreed, or an empty text."""
        return ""

    async def objection(self) -> str:
        """Wait until all members have this agent's rules, or return the reason why not."""
        return ""


class Isolation(Feature):
    """Owns the agent's ``KeyRules``, and refuses a start that would hide promised blocks."""

    @staticmethod
    def checks(config: AgentConfig) -> Iterator[Check]:
        yield "owners", lambda: OwnerNames().read(readable_directories(config.nvme).split(":"))

    def __init__(self, parts: AgentParts) -> None:
        super().__init__(parts)
        self._folders = folders = readable_directories(parts.config().nvme).split(":")
        self._record = IsolationRecord(folders)
        self._consents = [Path(folder, CONSENT) for folder in folders if folder]
        self._has_policy = bool(parts.config().security.policy_file)
        self._max_ages_s = parts.config().max_ages_s()
        self._blocks = HostBlocks(parts)
        self._peers = Peers()
        self._turn = asyncio.Lock()
        self._changing: Collection[str] = ()
        self.is_new = self._record.found is None
        """Whether no earlier start has told the rules."""
        self.needs_rules = False
        """Whether other rules are known to hide persistent or held blocks of this agent."""
        self._inherited_ids: Collection[int] = ()
        self._lost_ids = set[int]()
        parts.agent.mirrored.each += self._record.file, parts.sources.names
        parts.agent.admit_by(self._await_rules)

    @property
    def rules(self) -> KeyRules:
        """The rules that are in force."""
        return self.parts.fairness.key_rules

    def join(self, peers: Peers) -> None:
        """Serve only the namespaces on whose keys the cluster agrees."""
        self._peers = peers

    async def open(self) -> None:
        await asyncio.to_thread(self._open)

    def _open(self) -> None:
        found, rules = self._record.found, self._stored_rules()
        self._open_names()
        is_change = found is not None and found.has_policy != self._has_policy
        if is_change:
            stored, remedy = ("without", "remove") if self._has_policy else ("with", "set")
            self._give_up(every_block, f"{stored} security.policy_file", f"{remedy} that setting")
            rules = rules if self.parts.config().cluster.listen else KeyRules()
        elif found is None and not self._has_policy:
            self._give_up(
                unexplained_by(rules),
                "under security.policy_file, or under a tenant's stored_bytes by an older release",
                "start with the former settings",
            )
        former_s = found.max_ages_s if found else {}
        if changed := sorted({name for name, _ in former_s.items() ^ self._max_ages_s.items()}):
            self._give_up(
                self._hidden_by_ages(changed, kept=former_s.keys() & self._max_ages_s.keys()),
                f"with another max_age_s for {', '.join(map(repr, changed))}",
                "start with the former settings",
            )
        self._save(rules, is_change=is_change or bool(changed))
        self.parts.fairness.rewrite_by(rules)
        for consent in self._consents:
            with suppress(OSError):
                consent.unlink(missing_ok=True)

    def _hidden_by_ages(self, changed: Collection[str], kept: Collection[str]) -> Choice:
        """A tenant that keeps a ``max_age_s`` loses only the undated blocks of release 0.4.0."""
        sources, stored_s = self.parts.sources, self.parts.blocks.ages.stored_s
        is_changed, is_kept = blocks_of(changed, sources), blocks_of(kept, sources)
        return lambda keys, ids: (
            is_changed(keys, ids) & ~(is_kept(keys, ids) & (stored_s(keys) > 0))
        )

    def _open_names(self) -> None:
        found, sources = self._record.found, self.parts.sources
        names = sources.names
        names.read(self._folders)  # another agent may have had the directories at the first read
        if found is not None and found.inherited_ids is not None:
            self._inherited_ids = found.inherited_ids
        else:  # an earlier release may have written any record
            self._inherited_ids = [e for e in self._ids_in_files() if e and not has_tag(e)]
        names.learn(map(OwnerName, self._inherited_ids))
        self._lost_ids = {*filter(has_tag, sources.ids())} - {each.id for each in names.listed()}
        if names.is_crowded:
            names.retain(self._ids_in_files() | sources.ids())
        names.scrub()
        for entry in sorted(sources.entries):  # while the file has room
            names.keep(tenant_id(entry))

    def _ids_in_files(self) -> set[int]:
        """Deleted records count too, because their bytes are still there."""
        files, ids = self.parts.files, set[int]()
        for life in (Life.LIVE, Life.DELETED, Life.DEAD):
            for _, records in files.log.cursor(life=life).rest() if files else ():
                ids.update(np.unique(records["tenant"]).tolist())
        return ids

    def causes(self) -> dict[str, str]:
        names, causes = self.parts.sources.names, {}
        if names.is_full:
            causes["owner_names_full"] = f"{FILE_NAME} has its limit of {MAX_OWNER_NAMES:,} names"
        if lost := len(self._lost_ids) - sum(bool(e.name) for e in names.among(self._lost_ids)):
            causes["owner_names_lost"] = f"{FILE_NAME} lacks the names of {lost:,} namespaces"
        return causes

    def _stored_rules(self) -> KeyRules:
        """A member also keeps the rules that only the blocks of other members need."""
        found, config = self._record.found, self.parts.config()
        is_member = bool(config.cluster.listen)
        if found is not None and (found.serial or is_member):
            return found.rules
        if found is not None:
            return self._blocks.confirmed(found.rules, keeps_unused=False)
        has_blocks = any(store.stats().blocks for store in self.parts.blocks.stores)
        likely = KeyRules.of_quotas(self.parts.fairness.tenants)
        return self._blocks.confirmed(likely, keeps_unused=is_member and has_blocks)

    def _give_up(self, hidden: Choice, stored: str, remedy: str) -> None:
        count = self._blocks.count_promised(hidden)
        if count and not any(consent.exists() for consent in self._consents):
            raise ConfigError(
                f"hosts would miss {count} persistent or held blocks, which were stored {stored}; "
                f"{remedy}, or create the file {self._consents[0]} to delete these blocks"
            )
        if count:
            _log.warning("deleting %d persistent or held blocks that hosts would miss", count)
        self._blocks.delete(hidden)

    def _save(self, rules: KeyRules, *, is_change: bool = True) -> None:
        """Only a change must be durable at once, so that a full disk stops no usual start."""
        is_saved = self._record.write(
            rules,
            self._record.found.subtenants if self._record.found else (),
            has_policy=self._has_policy,
            inherited_ids=self._inherited_ids,
            max_ages_s=self._max_ages_s,
        )
        if is_change and not is_saved:
            raise StorageError("no nvme directory takes isolation.json; check the disks")

    async def _await_rules(self, namespace: str) -> None:
        """Wait a moment until a namespace's keys are certain, or raise ``DrainingError``."""
        until_s = self.parts.loop.time() + _ADMISSION_S
        while reason := self._doubt(namespace):
            if self.parts.loop.time() >= until_s:
                raise DrainingError(reason)
            await asyncio.sleep(_LOOK_EVERY_S)

    def _doubt(self, namespace: str) -> str:
        if (tenant := names_of(namespace)[-1]) in self._changing:
            return f"the agent is adopting other keys for tenant {tenant!r}; connect again"
        return self._peers.dispute(namespace)

    async def switch(self, rules: KeyRules) -> int:
        """Take other rules and return 0, or else count the promised blocks that they would hide."""
        async with self._turn:
            self._changing = changed = self.rules.differences(rules)
            try:
                hidden = hidden_by(self.rules, rules, changed, self.parts.sources)
                # The first count spares the sessions, and the second sees their last writes.
                if not (count := await asyncio.to_thread(self._blocks.count_promised, hidden)):
                    await self.end_sessions(changed)
                    count = await asyncio.to_thread(self._blocks.count_promised, hidden)
                if not count:
                    await asyncio.to_thread(self._blocks.delete, hidden)
                    await asyncio.to_thread(self._save, rules)
                    self.parts.fairness.rewrite_by(rules)
                    _log.info("adopted other keys for %s", ", ".join(map(repr, sorted(changed))))
                self.needs_rules = bool(count)
                return count
            finally:
                self._changing = ()

    async def end_sessions(self, tenants: Collection[str]) -> None:
        """Close the sessions of some tenants, by their shortest names."""
        await self.parts.agent.close_sessions(
            "the keys of its tenant are being agreed",
            lambda who: not who.is_nvme_host and names_of(who.namespace)[-1] in tenants,
        )

    async def require(self, rules: KeyRules) -> str:
        """Give the agent and its cluster the rules of a backup, or return the obstacle."""
        former = self.rules
        if count := await self.switch(rules):
            return f"this agent has {count} persistent or held blocks under other keys"
        self.needs_rules = True
        if objection := await self._peers.objection():
            await self.switch(former)
        return objection
