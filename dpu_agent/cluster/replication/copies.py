"""The copies of persistent blocks: made for a STORE, counted and made again in a repair.

Invariants:
- One repair runs at a time, and only begins while the member serves.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Collection, Sequence
from itertools import compress
from typing import Protocol

import numpy as np

from dpu_agent.cache.cursor import pieces
from dpu_agent.cache.store import Statuses
from dpu_agent.cluster.directory.announcer import BlockAnnouncer
from dpu_agent.cluster.journal.deletions import Deletions
from dpu_agent.cluster.protocol.directory.search import Search
from dpu_agent.cluster.protocol.limits import SECOND
from dpu_agent.cluster.protocol.placement.copies import Copying, keeps_copies
from dpu_agent.cluster.protocol.stamps import ABSENT, are_equal
from dpu_agent.cluster.replication.intake import Intake
from dpu_agent.cluster.replication.jobs import Jobs
from dpu_agent.cluster.replication.offer_window import MOST_OFFERS
from dpu_agent.cluster.replication.offers import Offers, OfferTerms, by_source
from dpu_agent.cluster.replication.progress import Progress
from dpu_agent.cluster.replication.takers import Takers
from dpu_agent.cluster.transport.edge import TCP_TIMEOUT_S, Edge
from dpu_agent.core.local_blocks import OK, LocalBlocks, Positions
from dpu_agent.data.remote.deferred import DeferredCommand
from dpu_agent.data.tiering._tier_kernels import UNWRITTEN
from dpu_agent.tenants.sources import source_of
from dpu_agent.tiers.lower_tier import Mask
from kvlane.capsule import KeyArray, KeyStatus
from kvlane.errors import KvlaneError
from kvlane.limits import MAX_KEYS_PER_CAPSULE, MAX_PATIENCE_MS

RESTORES_AT_ONCE = 4
"""Each ``restore`` asks other members for up to ``MAX_KEYS_PER_CAPSULE`` keys, in datagrams."""
_FOR_A_STORE = OfferTerms(persistent=True, spares_persistent=True, is_paced=False)
_FOR_A_REPAIR = OfferTerms(persistent=True, spares_persistent=True)
_LOOK_EVERY_S = 0.1
_QUICK_S, _RETRY_PAUSES_S = 1.0, (0, 0.005, 0.02)
_RIVAL_PAUSES_S = 0.005, 0.02, 0.05, 0.1, 0.2
_SOON_NS = 5 * SECOND
RepairStep = Callable[[], Awaitable[int]]
"""Makes missing copies, and counts the blocks or conversations that still lack one."""
_log = logging.getLogger(__name__)


class RepairWatcher(Protocol):
    """Is told of the repairs of blocks."""

    def begin_repair(self) -> None:
        """Note that a repair begins. It mends only the losses so far."""

    def end_repair(self) -> None:
        """Note that the repair has left no replica lacking."""


class Copies:
    """A batch is placed by its first key, so that a chain stays together."""

    def __init__(
        self,
        edge: Edge,
        *,
        own: LocalBlocks,
        offers: Offers,
        intake: Intake,
        announcer: BlockAnnouncer,
    ) -> None:
        self._edge, self._own, self._offers, self._announcer = edge, own, offers, announcer
        self._node, self._me = edge.node, edge.node.mail.boot
        self._intake, self._is_running = intake, False
        self._tell_at = 0
        self._other_losses = 0
        self._has_refused = False
        """True if the last persistent write has got too few copies."""
        self.progress = Progress(edge.now_s)
        """That of the running repair, in blocks of the files."""

    def _assert_invariants(self, deletions: Deletions) -> None:
        assert not self._is_running
        assert deletions.serves.is_set()

    async def keep(self, store: DeferredCommand) -> Statuses:
        """Stamp the blocks of a persistent STORE, also those that existed, and ``secure`` them.

        Until then they are cache, which an offer may have replaced. Such a key is EXISTS, as
        is one whose keeper has a rival's newer block. Rivals may also cost a key its stamp or its
        block, so that it needs another round.
        """
        keys, until_s = store.keys, self._edge.now_s() + MAX_PATIENCE_MS / 1000
        statuses, rows = np.empty(len(keys), np.uint8), np.arange(len(keys))
        for pause_s in (*_RIVAL_PAUSES_S, None):
            statuses[rows], stamp = await self._keep_once(store, rows)
            rows = rows[statuses[rows] == KeyStatus.NOT_PERSISTENT]
            rows = rows[self._own.versions(keys[rows])["stamp"] != stamp] if len(rows) else rows
            if not len(rows) or pause_s is None or self._edge.now_s() > until_s:
                break
            await asyncio.sleep(pause_s * self._edge.random.random())
            await self._take_absent(keys[rows], store.owner)
        return statuses

    async def _keep_once(self, store: DeferredCommand, rows: Positions) -> tuple[Statuses, int]:
        """Return the statuses of some keys, and the stamp that their blocks have got."""
        keys, written = store.keys[rows], np.asarray(store.checksums)[rows]
        async with self._intake.turns.on(keys):
            is_replaced = (written != UNWRITTEN) & (written != self._own.versions(keys)["checksum"])
            self._own.stamp(keys, stamp := self._node.clock.new_stamp())
            may_be_outranked = self._node.lacks_cluster_clock
        statuses = np.where(is_replaced, KeyStatus.EXISTS, OK).astype(np.uint8)
        outranked: set[bytes] = set()
        is_secure = await self.secure(keys, stamp, store.owner, store.buffer_bytes, outranked)
        if outranked:
            statuses[[bytes(key) in outranked for key in keys]] = KeyStatus.EXISTS
        statuses[~is_secure | may_be_outranked] = KeyStatus.NOT_PERSISTENT
        return statuses, stamp

    async def _take_absent(self, keys: KeyArray, owner: int) -> None:
        if len(gone := keys[~self._own.is_readable(keys)]):
            survey = await self._edge.search(Search.survey, gone)
            await self._intake.take_newest(gone, owner, survey)

    async def secure(
        self,
        keys: KeyArray,
        least_stamp: int,
        owner: int,
        block_bytes: int = 0,
        outranked: set[bytes] | None = None,
    ) -> Mask:
        """Sync a write's blocks here and on others at once; return those with all copies.

        A rival's write may replace a block between two steps, so a quick failure is tried again.
        """
        own, until_s = self._own, self._edge.now_s() + _QUICK_S
        terms = _FOR_A_STORE._replace(least_stamp=least_stamp, outranked=outranked)
        # A failed replacement leaves the former block, whose copies must not count for this write.
        enough: Mask = own.versions(keys)["stamp"] >= least_stamp
        enough &= await self._secure_once(keys, terms, owner, block_bytes)
        stamps = own.versions(keys)["stamp"]
        enough &= (stamps == ABSENT) | (stamps >= least_stamp)
        for pause_s in _RETRY_PAUSES_S:
            if enough.all() or self._edge.now_s() > until_s:
                break
            await asyncio.sleep(pause_s * self._edge.random.random())
            await self._take_absent(keys[~enough], owner)
            async with self._intake.turns.on(keys):
                is_here = own.is_readable(keys) & (own.versions(keys)["stamp"] >= least_stamp)
            if len(rows := np.flatnonzero(~enough & is_here)):
                enough[rows] = await self._secure_once(keys[rows], terms, owner, block_bytes)
        self._has_refused = not enough.all()
        if self._has_refused:
            self._node.repairs.ask(self._edge.now_ns())
        return enough

    async def _secure_once(
        self, keys: KeyArray, terms: OfferTerms, owner: int, block_bytes: int
    ) -> Mask:
        if self._node.settings.copies == 1:
            is_synced: Mask = await self._own.persist(keys) == OK
            if not self._node.roster.me.member.leaves:  # or else its handover may miss them
                return is_synced
        here = self._edge.spawn(self._intake.persist(keys, spares_persistent=True))
        size, source = self._offers.batch_blocks(block_bytes), source_of(owner)
        takers, done = Takers(self._node, self._offers, keys, is_store=True), []
        for start in range(0, len(keys), size):
            batch = keys[start : start + size]
            plan = takers.renew_plan()
            copying = Copying(plan, takers, [[self._me]] * len(batch), self._is_last_resort)
            await self._spread(copying, source, batch, terms, "copied_blocks_total")
            if len(unsynced := np.flatnonzero((await here)[start : start + size] != OK)):
                copying.note(self._me, unsynced.tolist(), [False] * len(unsynced))
                await self._spread(copying, source, batch, terms, "copied_blocks_total")
            done.append(copying.have_count())
            if (done[-1] & ~copying.are_enough()).any():
                self._node.repairs.ask(self._edge.now_ns())
        return np.concatenate(done)

    @property
    def has_full_peer(self) -> bool:
        """Whether another member has lately had no room for an offer."""
        return self._offers.count_full() > 0

    def _is_last_resort(self, boot: int) -> bool:
        return self._offers.has_failed(boot) or self._offers.is_full(boot)

    async def _spread(
        self, copying: Copying, source: int, keys: KeyArray, terms: OfferTerms, counter: str
    ) -> None:
        async def offer(boot: int, positions: list[int]) -> None:
            if terms.is_paced and not await self._offers.await_turn(boot):
                return  # the next round chooses again
            taker, was_full = self._node.roster.by_boot.get(boot), self._offers.is_full(boot)
            taken = (
                await self._offers.make(taker, source, keys[positions], terms) if taker else None
            )
            copying.note(boot, positions, taken)
            if self._offers.is_full(boot) and not was_full:
                copying.allow_another()
            self._node.mail.counts[counter] += 0 if taken is None else int(taken.sum())

        while offers := copying.offers():
            await asyncio.gather(*map(offer, offers, offers.values()))
            copying.retain(self._node.roster.by_boot)

    async def restore(
        self,
        source: int,
        keys: KeyArray,
        terms: OfferTerms,
        progress: Progress,
        *,
        leaves: bool = False,
    ) -> list[Collection[int]]:
        """Count the copies of persistent blocks, make the missing ones, and return the keepers.

        A member that ``leaves`` does not wait for other keepers to do that.
        """
        search = await self._edge.search(Search.count_keepers, keys)
        await self._replace_older(search, source, keys, terms)
        found: list[Collection[int]] = [{self._me, *each} for each in search.keepers()]
        if leaves:
            plan = self._node.around().copies
            due = [at for at, keepers in enumerate(found) if not plan.is_enough(keepers)]
        else:
            due = self._node.to_repair(found, search)
        progress.advance(len(keys) - len(due))

        async def copy(positions: list[int]) -> None:
            takers = Takers(self._node, self._offers, batch := keys[positions], is_store=False)
            copying = Copying(takers.plan, takers, [found[at] for at in positions])
            counter = "handed_blocks_total" if leaves else "repaired_blocks_total"
            await self._spread(copying, source, batch, terms, counter)
            for at, keepers in zip(positions, copying.keepers, strict=True):
                found[at] = keepers
            progress.advance(len(positions))

        size = self._offers.batch_blocks()
        async with Jobs(MOST_OFFERS) as jobs:
            for start in range(0, len(due), size):
                await jobs.start(copy, due[start : start + size])
        return found

    async def _replace_older(
        self, search: Search, source: int, keys: KeyArray, terms: OfferTerms
    ) -> None:
        """Offer blocks to the holders of older writes. Those that refuse are no keepers."""
        ours, size = self._own.versions(keys), self._offers.batch_blocks()
        is_value = self._intake.are_values(keys)
        for boot, theirs in search.versions.items():
            is_older = ~are_equal(ours, theirs, is_value) & (theirs["stamp"] < ours["stamp"])
            older = [at for at in search.holders[boot] if is_older[at]]
            refused = set(older)
            for some in (older[start : start + size] for start in range(0, len(older), size)):
                taker = self._node.roster.by_boot.get(boot)
                taken = await self._offers.make(taker, source, keys[some], terms) if taker else None
                refused.difference_update(() if taken is None else compress(some, taken))
            search.holders[boot] = [at for at in search.holders[boot] if at not in refused]

    def note_loss(self) -> None:
        """Note that a copy may be gone which others have counted."""
        self._other_losses += 1

    def _tell_of_losses(self, now: int) -> None:
        """Have all members count their copies, if this one may have lost some."""
        files, roster = self._own.files, self._node.roster
        losses = ((files.losses if files else 0) + self._other_losses) % (1 << 32)
        if losses != roster.me.member.losses and now >= self._tell_at:
            self._tell_at = now + _SOON_NS
            roster.lower_copies_of_away(now)
            self._node.announce(now, losses=losses)
            self._edge.flush()

    @property
    def is_repairing(self) -> bool:
        """True while a repair runs, or is about to."""
        is_due = self._node.repairs.due_at < self._edge.now_ns() + _SOON_NS
        return self._is_running or (is_due and self._node.settings.copies > 1)

    def causes(self) -> dict[str, str]:
        """The present conditions."""
        return self._missing_copies() | self._missing_machines()

    def _missing_machines(self) -> dict[str, str]:
        """With too few members no replicas are made at all, which ``copies_missing`` says."""
        plan = self._node.around().copies
        if not plan.machines < plan.copies <= len(plan.members):
            return {}
        counts = Counter(filter(None, (e.member.machine_name for e in plan.members.values())))
        places = ", ".join(f"{count} on {name}" for name, count in sorted(counts.items()))
        machines = "1 machine" if plan.machines == 1 else f"{plan.machines} machines"
        cause = f"the nodes that keep copies run on only {machines} ({places})"
        return {"machines_missing": f"cluster.shared.copies is {plan.copies}, but {cause}"}

    def _missing_copies(self) -> dict[str, str]:
        copies, members = self._node.settings.copies, len(self._node.around().copies.members)
        if members < copies > 1 and not self._node.roster.me.member.withholds:
            cause = f"{members} of the nodes can keep one, so nothing is acknowledged as persistent"
            cause += ", and no deletion is confirmed" * self._node.awaits_seed
            return {"copies_missing": f"cluster.shared.copies is {copies}, but only {cause}"}
        if copies > 1 and self._has_refused and (full := self._count_full()):
            cause = f"{full} of {members} nodes have no room for them"
            return {"copies_missing": f"persistent writes fail, because {cause}"}
        if copies > 1 and (lacking := self._node.repairs.lacking):
            cause = "lacked a copy at the last repair, or a node has not answered for them"
            return {"copies_missing": f"{lacking:,} blocks or conversations {cause}"}
        return {}

    def _count_full(self) -> int:
        own = self._own
        is_full = own.has_files and own.spare_persistent_bytes() < own.usual_bytes
        return self._offers.count_full() + is_full

    async def keep_repairing(self, deletions: Deletions, steps: Sequence[RepairStep]) -> None:
        """Repair whenever that is due, and the member has had the time to learn its deletions."""
        schedule, waited_s = self._node.repairs, 0.0
        while True:
            await asyncio.sleep(_LOOK_EVERY_S)
            self._tell_of_losses(now := self._edge.now_ns())
            if now < schedule.due_at or not deletions.serves.is_set():
                continue
            # A member behind a broken link counts as alive, and is asked for ever.
            if not deletions.is_settled and waited_s < TCP_TIMEOUT_S:
                waited_s += _LOOK_EVERY_S
                continue
            waited_s = 0.0
            self._assert_invariants(deletions)
            schedule.begin(now)
            self._is_running = self._node.settings.copies > 1
            self.progress.reset(self._own.stores[-1].stats().blocks * self._repairs_blocks)
            lacking = max(schedule.lacking, 1)  # after any failure
            try:
                lacking = sum([await _try_step(step) for step in steps])
            finally:
                self._is_running = False
                self.progress.reset(0)
                schedule.end(lacking, self._edge.now_ns())

    @property
    def _repairs_blocks(self) -> bool:
        return self._node.settings.copies > 1 and keeps_copies(self._node.roster.me)

    async def repair_blocks(self, watcher: RepairWatcher) -> int:
        """Make the missing copies of all persistent blocks, and count those left short."""
        if not self._repairs_blocks:
            return 0
        watcher.begin_repair()
        await self._announcer.announce()
        own, lacking = self._own, 0

        async def repair(source: int, listed: KeyArray) -> None:
            nonlocal lacking
            keys = listed[own.keeps(listed)]  # they may have gone since
            self.progress.advance(len(listed) - len(keys))
            if len(keys):
                found = await self.restore(source, keys, _FOR_A_REPAIR, self.progress)
                plan = self._node.around().copies
                is_short = np.array([not plan.is_enough(keepers) for keepers in found])
                lacking += int(own.keeps(keys[is_short]).sum())

        self.progress.reset(own.stores[-1].stats().blocks)
        async with Jobs(RESTORES_AT_ONCE) as jobs:
            for piece in pieces(own.stores[-1:]):
                persistent = piece.only(own.keeps(piece.keys))
                self.progress.advance(len(piece.keys) - len(persistent.keys))
                for source, listed in by_source(persistent, MAX_KEYS_PER_CAPSULE):
                    if not lacking and self._node.repairs.gives_way:
                        await jobs.finish()
                        return lacking
                    await jobs.start(repair, source, listed)
                await asyncio.sleep(0)
        if not lacking:
            watcher.end_repair()
        return lacking


async def _try_step(step: RepairStep) -> int:
    """A step that needs etcd or a silent member must not hold up the others."""
    try:
        return await step()
    except KvlaneError as error:
        _log.warning("a repair has failed, and is tried again: %s", error)
        return 1
