"""Spreads deletions, learns those that this member has missed, and keeps it from serving until it
has. ``dpu_agent.cluster.protocol.deletions.fencing`` has the rules.

Invariants:
- The count of open inquiries is never negative. It includes one whose answer is being applied, so
  the member is not settled meanwhile.
- Missed deletions are applied under the lock that ``admit`` takes.
"""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable, Sequence
from copy import copy
from functools import partial

from dpu_agent.cache.store import Statuses
from dpu_agent.cluster.journal.away import away_cause
from dpu_agent.cluster.journal.journal_file import NAME, JournalFile
from dpu_agent.cluster.protocol.deletions.fencing import Reason, Standing
from dpu_agent.cluster.protocol.directory.search import Search
from dpu_agent.cluster.protocol.limits import MAX_DELETIONS
from dpu_agent.cluster.protocol.membership.roster import Rumor
from dpu_agent.cluster.protocol.placement.homes import rows_of
from dpu_agent.cluster.transport.edge import TCP_TIMEOUT_S, Edge
from dpu_agent.cluster.transport.sockets import PEER_ERRORS, Channel
from kvlane.capsule import KeyArray, KeyStatus
from kvlane.cluster.v1.gossip_pb2 import Deletion, Packet
from kvlane.errors import ConfigError, DrainingError, KvlaneError, StorageError

_LOOK_EVERY_S, _ADMISSION_S, _GRACE_S = 0.5, 2.0, 5.0
_MOST_CALLED = 3
_CAUSES = {
    Reason.CLONE: "{twin} serves from the same files, or from a copy of them",
    Reason.OUTDATED: "it was away for longer than cluster.shared.deletions_kept_s, or for more "
    f"than {MAX_DELETIONS:,} deletions and NVMe Stores, was forgotten, has a clone of a disk that "
    f"served, or has lost its {NAME}",
    Reason.FILES_REFUSE: "its SSD tier takes no deletion, so repair it first (see `kvlane "
    "storage status`)",
    Reason.SILENT_TWIN: "it waits for {twin}, which may serve from a copy of its files",
    Reason.UNHEARD: "it waits to hear from {unheard} which blocks were deleted meanwhile",
}
_log = logging.getLogger(__name__)


class Deletions:
    """Lives on the agent's loop."""

    def __init__(
        self,
        edge: Edge,
        *,
        file: JournalFile | None,
        apply: Callable[[Sequence[Deletion]], Awaitable[Statuses]],
        drop_all: Callable[[], Awaitable[int]],
        on_late: Callable[[], None],
    ) -> None:
        """``apply`` deletes durably, and gives the statuses of all keys in a row. ``drop_all``
        counts what it deletes. ``on_late`` is told when a missed deletion has ended a block."""
        self._edge = edge
        self._node = edge.node
        self._journal = edge.node.journal
        self._file = file
        self._apply = apply
        self._drop_all = drop_all
        self._on_late = on_late
        self._behind: dict[int, bool] = {}
        """The members that have missed a deletion of this one, and whether each is being told."""
        self._saving = asyncio.Lock()
        self._learning = asyncio.Lock()
        self._began_s = self._edge.now_s()
        self._asking = 0
        self._files_refuse = False
        self.changed = asyncio.Event()
        self.serves = asyncio.Event()
        if not self._node.roster.me.member.withholds:
            self.serves.set()
        edge.serve("journal", self._on_question)
        edge.serve("remove", self._on_remove)

    def _assert_invariants(self, *, is_applying: bool = False) -> None:
        assert self._asking >= 0
        if is_applying:
            assert self._asking
            assert self._learning.locked()

    @property
    def is_settled(self) -> bool:
        """True if the member serves, and has asked those that may know of missed deletions."""
        return self.serves.is_set() and not (self._asking or self._node.inquiries.is_urgent)

    def serves_soon(self) -> bool:
        """Return whether the member serves, or is only starting and worth waiting for."""
        is_early = self._edge.now_s() <= self._began_s + _GRACE_S
        may_serve = is_early and self._journal.standing is not Standing.OUTDATED
        return may_serve or self._journal.is_current

    async def save(self) -> bool:
        """Write the journal's changes; return whether the files have them all."""
        kept_ms = 1000 * self._node.settings.deletions_kept_s
        async with self._saving:
            if (file := self._file) is None:
                self._journal.take_unsaved(kept_ms)
                return False
            part = self._journal.take_unsaved(kept_ms, whole=(whole := file.lacks_changes))
            if part is None:
                return True
            try:
                if not whole and await asyncio.to_thread(file.needs_whole, self._journal.nbytes):
                    whole = True
                    part = self._journal.take_unsaved(kept_ms, whole=True) or part
                return await asyncio.to_thread(file.write, part, whole=whole)
            except BaseException:  # a cancellation, or Linux has refused memory or a thread
                file.fall_behind()
                raise

    async def give_up_custody(self) -> None:
        """Save that this member drains, and have its peers save that they need not await it."""
        self._node.follow_journal(self._edge.now_ns())
        await self.save()
        await self._edge.call_peers(self._tell_of_drain)

    async def _tell_of_drain(self, peer: Rumor) -> None:
        if await self._edge.exchange(peer.address) and self._file is not None:
            await self.learn_from(peer)  # a member saves its journal before it answers

    # New deletions

    async def delete(self, keys: KeyArray) -> Statuses:
        """Carry out a host's DELETE on all members."""
        search = await self._edge.search(Search.delete, keys)
        self._note_behind(search)
        is_refused = KeyStatus.ABORTED in search.statuses and not self._node.confirms_deletions()
        if is_refused and (cause := away_cause(self._node)):
            self._edge.warn("a DELETE is not confirmed: %s", cause)
        return search.statuses

    async def spread(self, deletion: Deletion) -> Search:
        """Do as ``Search.spread``. The members that miss it are told as soon as they answer."""
        way = partial(Search.spread, deletion=deletion)
        self._note_behind(search := await self._edge.search(way, rows_of(b"")))
        return search

    async def bind(self, deletion: Deletion, spread: Search) -> Search | None:
        """Note a deletion for the members that have missed it; None if too few journals have.

        They may stay silent for longer than the journals reach, and must then withhold.
        """
        silent = self._node.roster.of_boots(spread.unheard)
        missed_by = {each.identity for each in silent if not self._is_covered_stop(each, deletion)}
        if not missed_by.issubset(deletion.away if deletion.is_binding else ()):
            binding = copy(deletion)
            binding.id, binding.is_binding = self._edge.random.getrandbits(64), True
            binding.away[:] = sorted(missed_by.union(deletion.away))
            spread = await self.spread(binding)
        if not missed_by:
            return spread
        keepers = self._node.around().copies.members.values()
        able = sum(each.identity not in missed_by for each in keepers)
        return spread if spread.journals >= min(able, self._node.settings.copies) else None

    def _is_covered_stop(self, member: Rumor, deletion: Deletion) -> bool:
        """A stopped member finds out at its start whether the journals reach back far enough.

        The members that it has admitted find that out only if the deletion binds it. The flag
        is missing for a member from the list on disk, and for files whose member has others now.
        """
        if not (member.has_stopped and member.member.orders_writes):
            return False
        is_bound = deletion.is_binding and member.identity in deletion.away
        return is_bound or member in self._node.stops

    def _note_behind(self, search: Search) -> None:
        self._behind |= dict.fromkeys(sorted(search.unheard), False)

    @property
    def have_all_learnt(self) -> bool:
        """True if no member that may run lacks a deletion of this one."""
        return not self._behind

    async def enact(self, packet: Packet) -> Packet:
        """Apply and note the deletion of a ``remove``, and return the answer."""
        is_noted, deletion = packet.HasField("deletion"), packet.deletion
        deletion.keys = deletion.keys or packet.remove
        self._journal.floors.add(deletion)  # first, so that nothing older is taken meanwhile
        statuses = await self._apply([self._stamped(deletion)])
        answer = Packet(found=statuses.tobytes())
        if is_noted and KeyStatus.ABORTED not in statuses:  # or else it is learnt again
            self._node.follow_journal(self._edge.now_ns())
            has_custody = self._journal.note(deletion)
            answer.is_synced = await self.save()
            answer.has_custody = answer.is_synced and has_custody
            answer.leased_ns = self._node.majority.leased_ns(deletion.away, self._edge.now_ns())
            answer.is_newcomer = self._node.majority.is_newcomer
        if deletion.conversations:
            answer.asked_members = self._node.around().members_digest
        return answer

    def _stamped(self, deletion: Deletion) -> Deletion:
        """One from a journal of release 0.1.0 has no stamp, and ends the blocks that are here."""
        if deletion.stamp:
            return deletion
        stamp = self._node.clock.new_stamp()
        return Deletion(keys=deletion.keys, conversations=deletion.conversations, stamp=stamp)

    async def _on_remove(self, packet: Packet, channel: Channel) -> None:
        channel.send(await self.enact(packet))

    def _tell_those_behind(self) -> None:
        roster = self._node.roster
        running = {each.boot for each in roster.members.values() if not each.has_stopped}
        for boot, is_told in list(self._behind.items()):
            peer = roster.by_boot.get(boot)
            if boot not in running:  # it asks by itself after its restart
                del self._behind[boot]
            elif peer is roster.me:  # its files have refused a deletion
                del self._behind[boot]
                self._node.inquiries.ask_some()
            elif peer is not None and not is_told:
                self._behind[boot] = True
                self._edge.spawn(self._tell(peer))

    async def _tell(self, peer: Rumor) -> None:
        has_answered = await self.learn_from(peer, asks_back=True)
        if self._behind.get(peer.boot):  # or it has missed another deletion meanwhile
            if has_answered:
                del self._behind[peer.boot]
            else:
                await asyncio.sleep(_LOOK_EVERY_S)
                self._behind[peer.boot] = False

    # Missed deletions

    async def _on_question(self, packet: Packet, channel: Channel) -> None:
        if (asker := await self._edge.meet(packet)) is None:
            channel.close()
            return
        has_learnt = not packet.journal.asks_back or await self.learn_from(asker)
        if not has_learnt or asker.boot not in self._node.roster.by_boot:  # it may have left since
            channel.close()
            return
        self._node.follow_journal(self._edge.now_ns())
        answer = self._journal.answer(asker, packet.journal)
        if not await self.save():
            answer.is_current = False
        channel.send(Packet(journal=answer))

    async def learn_from(self, peer: Rumor, *, asks_back: bool = False) -> bool:
        """Learn a member's deletions now, and return whether it has told all."""
        self._asking += 1
        return await self._ask(peer, asks_back=asks_back)

    async def _ask(self, peer: Rumor, *, asks_back: bool = False) -> bool:
        told: list[int] = []  # this journal does not keep those that it has newer ones for
        try:
            while True:
                question = Packet(journal=self._journal.question(), receiver=peer.boot)
                question.journal.known.extend(told)
                question.journal.asks_back = asks_back and not told
                asking = self._edge.ask(peer.address, question)
                answer = (await asyncio.wait_for(asking, TCP_TIMEOUT_S)).journal
                told += [each.id for each in answer.deletions]
                async with self._learning:
                    await self._apply_missed(self._journal.missed(answer))
                    self._journal.merge(peer, answer)
                if self._journal.standing is Standing.OUTDATED:
                    self._node.follow_journal(self._edge.now_ns())
                    self._edge.flush()
                if not answer.has_more:
                    return True
        except PEER_ERRORS as error:
            _log.debug("%s has not told its deletions: %r", peer.address, error)
            self._node.inquiries.repeat(peer.boot)
            return False
        finally:
            self._asking -= 1
            self.changed.set()
            self._assert_invariants()

    async def _apply_missed(self, deletions: Sequence[Deletion]) -> None:
        self._assert_invariants(is_applying=True)
        for each in deletions:
            self._journal.floors.add(each)
        if deletions:
            statuses = await self._apply([*map(self._stamped, deletions)])
            if KeyStatus.OK in statuses:
                self._on_late()
            self._files_refuse = KeyStatus.ABORTED in statuses
            if self._files_refuse:
                raise StorageError("the SSD tier takes no deletion; see the conditions")

    async def keep_learning(self, before_serving: Callable[[], Awaitable[None]]) -> None:
        """Ask other members now and then, and serve once that is safe."""
        node, called_at_s = self._node, 0.0
        while True:
            self.changed.clear()
            for peer in node.inquiries.take(self._edge.now_ns()):
                self._asking += 1
                self._edge.spawn(self._ask(peer))
            if self._behind:
                self._tell_those_behind()
            node.follow_journal(self._edge.now_ns())
            if self._journal.standing is Standing.LEFT:
                with contextlib.suppress(KvlaneError):  # the conditions tell of the disk
                    await self.admit(drops=True)
            await self.save()
            if self._journal.is_current and not self.serves.is_set():
                await before_serving()
                node.serve(self._edge.now_ns())
                await self._edge.tell_peers()  # or they give it no copies, while hosts use it
                if not node.roster.me.member.withholds:
                    self.serves.set()
            elif (
                self._journal.standing is Standing.WAITING
                and self._edge.now_s() > called_at_s + _ADMISSION_S
            ):
                called_at_s = self._edge.now_s()  # the members that it awaits may be no seeds
                away = [address for address in node.roster.away() if "/" not in address]
                called = self._edge.random.sample(away, min(len(away), _MOST_CALLED))
                node.mail.exchanges.extend(called)
                self._edge.flush()
            with contextlib.suppress(asyncio.TimeoutError):
                await asyncio.wait_for(self.changed.wait(), _LOOK_EVERY_S)

    async def admit(self, *, drops: bool) -> int:
        """End the withholding; return the number of blocks that were dropped for it."""
        async with self._learning:
            if self._journal.is_current:
                raise ConfigError("this agent withholds nothing; name one that has blocks_withheld")
            dropped = await self._drop_all() if drops else 0
            self._journal.admit()
        _log.warning(
            "this agent serves again, and has %s its blocks", "dropped" if drops else "kept"
        )
        self._node.inquiries.ask_some()
        self.changed.set()
        return dropped

    async def await_admission(self) -> None:
        """Wait a moment for the member to serve, or raise ``DrainingError``."""
        if self._journal.standing is not Standing.OUTDATED and not self.serves.is_set():
            with contextlib.suppress(asyncio.TimeoutError):
                await asyncio.wait_for(self.serves.wait(), _ADMISSION_S)
        if not self.serves.is_set():
            raise DrainingError(f"the agent withholds its blocks: {self._cause()}; use another")

    def causes(self) -> dict[str, str]:
        """The present conditions."""
        return {} if self.serves_soon() else {"blocks_withheld": self._cause()}

    def _cause(self) -> str:
        fencing = self._journal.fencing
        roster = self._node.roster
        twin = fencing.twin(roster)
        unheard = fencing.unheard(roster)
        named = sorted(at for at, each in roster.members.items() if each.member.files_id in unheard)
        return _CAUSES[fencing.reason(roster, files_refuse=self._files_refuse)].format(
            twin=twin and twin.address, unheard=", ".join(named[:_MOST_CALLED]) or "other nodes"
        )
