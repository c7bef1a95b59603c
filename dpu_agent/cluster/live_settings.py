"""Settings that change while an agent runs: the key file, and the shared settings in etcd.

No command ever waits for either. A source that fails or has a mistake leaves the last settings.
etcd's document overrides the settings that it names. Its number of copies outlasts it, because a
lower one discards data: members pass that number on until a document names another. A new
member that has reached neither etcd nor its cluster acts as if there were two copies.

Invariants:
- The number of copies from etcd is 0 to ``MAX_COPIES``, whatever a member tells.
- While the document in effect names a number of copies, that is the one which is passed on.
- While the member assumes a number of copies, the node has 2.
"""

from __future__ import annotations

import asyncio
import itertools
import logging
from collections.abc import Sequence
from contextlib import aclosing
from dataclasses import replace
from functools import lru_cache, partial
from pathlib import Path
from typing import Any

from dpu_agent.cache.store import BlockStore
from dpu_agent.cluster.journal.known_members import EtcdSettings, KnownMembers
from dpu_agent.cluster.protocol.limits import MAX_COPIES
from dpu_agent.cluster.protocol.membership.roster import DEAD, Rumor
from dpu_agent.cluster.protocol.settings import named_settings
from dpu_agent.cluster.transport.edge import Edge
from dpu_agent.cluster.transport.etcd import Etcd
from dpu_agent.cluster.transport.troubles import ETCD_FAILED, SETTINGS_STALE
from dpu_agent.config.cluster import ClusterConfig
from dpu_agent.security.cluster_key_file import read_keys
from dpu_agent.tenants.table import Tenants
from kvlane.errors import ConfigError, KvlaneError

_LOOK_EVERY_S = 1.0
_log = logging.getLogger(__name__)


class LiveSettings:
    """Applies keys and shared settings to the node and to the tenants' shares."""

    def __init__(
        self,
        config: ClusterConfig,
        *,
        edge: Edge,
        tenants: Tenants,
        stores: Sequence[BlockStore],
        known: KnownMembers,
    ) -> None:
        self._config, self._edge, self._tenants, self._stores = config, edge, tenants, stores
        self._secrets = read_keys(Path(config.key_file))
        self.revision = 0
        """etcd's revision of the settings in effect; 0 for those of the agent's file."""
        self._document = ""
        self._named: dict[str, Any] = {}
        """The settings of that document."""
        self._parse = lru_cache(1)(partial(named_settings, where=config.etcd_key))
        """Parses a document once, so that a refused one does not warn at every poll."""
        self._known = known
        saved = known.etcd if config.etcd else EtcdSettings()
        self._etcd_copies = saved.copies
        self.has_etcd = False
        self.are_current = not config.etcd
        """False until etcd has given this run a valid document, or has said that there is none."""
        self.has_asked_etcd = asyncio.Event()
        self._assumes_copies = False
        self._apply(self._named)
        if saved.revision:
            self._take(saved.revision, saved.document)
        edge.call_before_flush(self._stop_assuming_copies)

    def _assert_invariants(self) -> None:
        assert 0 <= self._etcd_copies <= MAX_COPIES
        if "copies" in self._named:
            assert self._etcd_copies == self._named["copies"]
        assert not self._assumes_copies or self._edge.node.settings.copies == 2

    def check(self, config: ClusterConfig, tenants: Tenants) -> None:
        """Raise ``ConfigError`` if a reloaded file's shares do not fit the shared settings."""
        settings = replace(config.shared, **self._named)
        tenants.set_shares({name: quota.share for name, quota in settings.quotas.items()}, ())

    def reconfigure(self, config: ClusterConfig, tenants: Tenants) -> None:
        """Take a checked file. Settings from etcd stay in force."""
        self._config, self._tenants = config, tenants
        self._apply(self._named)

    def causes(self) -> dict[str, str]:
        """Return the present conditions."""
        if not self._assumes_copies:
            return {}
        cause = "neither etcd nor its cluster has told this new node the number of copies"
        return {"copies_missing": f"{cause}, so it assumes 2"}

    def note_member(self, member: Rumor) -> None:
        """Take over a higher number of copies that another member has had from etcd."""
        is_named = self.are_current and "copies" in self._named
        if is_named or not self._config.etcd or member.state >= DEAD:
            return
        if self._etcd_copies < member.member.etcd_copies <= MAX_COPIES:
            self._etcd_copies = member.member.etcd_copies
            self._named.pop("copies", None)  # the saved document may be outdated
            # The node is in the middle of a change.
            asyncio.get_running_loop().call_soon(lambda: self._apply(self._named))

    async def follow_key_file(self) -> None:
        """Read the key file again and again."""
        while True:
            await asyncio.sleep(_LOOK_EVERY_S)
            try:
                self._secrets = await asyncio.to_thread(read_keys, Path(self._config.key_file))
            except ConfigError as error:
                self._note_stale("keys", "the last keys stay in use: %s", error)
            else:
                self._edge.troubles.end(SETTINGS_STALE, "keys")
            self._choose_key()

    async def follow_etcd(self, etcd: Etcd) -> None:
        """Read the settings from one server until it fails, then from the next."""
        for address in itertools.cycle(self._config.etcd):
            try:
                async with aclosing(etcd.poll(address, _LOOK_EVERY_S)) as documents:
                    async for revision, document in documents:
                        self.has_etcd = True
                        self._edge.troubles.end(ETCD_FAILED, "")
                        self.are_current |= self._take(revision, document.decode(errors="replace"))
                        self._stop_assuming_copies()
                        self.has_asked_etcd.set()
            except KvlaneError as error:
                self.has_etcd = False
                self.has_asked_etcd.set()
                self._edge.warn("etcd at %s fails (%s), so settings cannot change", address, error)
                self._edge.troubles.note(ETCD_FAILED, "", f"etcd at {address} fails ({error})")
            await asyncio.sleep(_LOOK_EVERY_S)

    def _take(self, revision: int, document: str) -> bool:
        """Apply a document; return False if it is invalid."""
        # A rebuilt or restored etcd gives old revisions to new documents.
        if (revision, document) != (self.revision, self._document) or not self.are_current:
            try:
                self._apply(dict(self._parse(document)))
            except ConfigError as error:
                self._note_stale("etcd", "the last settings stay in use: %s", error)
                return False
            self.revision, self._document = revision, document
            self._etcd_copies = self._etcd_copies or 1
            self._save_soon()
            _log.info("the shared settings of revision %d are in use", revision)
        self._edge.troubles.end(SETTINGS_STALE, "etcd")
        return True

    def _apply(self, named: dict[str, Any]) -> None:
        copies = max(self._config.shared.copies, self._etcd_copies)
        settings = replace(self._config.shared, **{"copies": copies, **named})
        shares = {name: quota.share for name, quota in settings.quotas.items()}
        self._tenants.set_shares(shares, self._stores)
        self._named = named
        self._etcd_copies = named.get("copies", self._etcd_copies)
        node, now = self._edge.node, self._edge.now_ns()
        self._assumes_copies = settings.copies == 1 and not self._knows_copies()
        node.configure(replace(settings, copies=2) if self._assumes_copies else settings, now)
        told = node.roster.me.member
        sums = settings.sums()
        if sums != list(told.shared_sums) or self._etcd_copies != told.etcd_copies:
            node.roster.announce(now, shared_sums=sums, etcd_copies=self._etcd_copies)
        self._choose_key()
        self._save_soon()
        self._edge.flush()
        self._assert_invariants()

    def _knows_copies(self) -> bool:
        node = self._edge.node
        may_lack_its_cluster = node.journal.is_founding and node.seeds.has_others
        return self.are_current or self._etcd_copies > 0 or not may_lack_its_cluster

    def _stop_assuming_copies(self) -> None:
        if self._assumes_copies and self._knows_copies():
            self._apply(self._named)

    def _save_soon(self) -> None:
        self._known.note_settings(EtcdSettings(self.revision, self._document, self._etcd_copies))

    def _choose_key(self) -> None:
        node = self._edge.node
        node.mail.ring.change(self._secrets, wanted := node.settings.key_epoch)
        if wanted and wanted not in self._secrets:
            self._note_stale("epoch", "%s has no key of epoch %d", self._config.key_file, wanted)
        else:
            self._edge.troubles.end(SETTINGS_STALE, "epoch")

    def _note_stale(self, subject: str, message: str, *arguments: object) -> None:
        self._edge.warn(message, *arguments)
        self._edge.troubles.note(SETTINGS_STALE, subject, message % arguments)
