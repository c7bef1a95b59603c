"""Notes deletions for members that are away, learns those that this one has missed, and keeps it
from serving until it has. ``kvlane.cluster.deletions`` has the rules."""

from __future__ import annotations

import asyncio
import contextlib
import logging
from collections.abc import Awaitable, Callable

from dpu_agent.cache._store_kernels import Statuses
from dpu_agent.features.cluster.edge import TCP_TIMEOUT_S, Edge
from dpu_agent.features.cluster.journal_file import NAME, JournalFile
from dpu_agent.features.cluster.sockets import PEER_ERRORS, Channel
from kvlane.capsule import KeyArray
from kvlane.cluster.deletions import Standing
from kvlane.cluster.placement import rows_of
from kvlane.cluster.roster import Rumor
from kvlane.cluster.v1.gossip_pb2 import Deletion, Packet
from kvlane.errors import ConfigError, DrainingError, KvlaneError

_LOOK_EVERY_S, _ADMISSION_S, _GRACE_S = 0.5, 2.0, 5.0
_MOST_CALLED = 3
_log = logging.getLogger(__name__)


class Deletions:
    """``apply(deletion)`` deletes durably or raises, and ``drop_all()`` counts what it deletes."""

    def __init__(
        self,
        edge: Edge,
        file: JournalFile | None,
        delete: Callable[[KeyArray], Awaitable[Statuses]],
        apply: Callable[[Deletion], Awaitable[None]],
        drop_all: Callable[[], Awaitable[int]],
    ) -> None:
        self._edge, self._node, self._journal, self._file = edge, edge.node, edge.node.journal, file
        self.delete, self._apply, self._drop_all = delete, apply, drop_all
        self._saving, self._learning = asyncio.Lock(), asyncio.Lock()
        self._began_s, self._asking = self._edge.now_s(), 0
        self.changed, self.serves = asyncio.Event(), asyncio.Event()
        if not self._node.roster.me.member.withholds:
            self.serves.set()
        edge.handlers |= {"journal": self._on_question, "remove": self._on_remove}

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
            except Exception:  # Linux has refused memory or a thread
                file.fall_behind()
                raise

    async def note(self, deletion: Deletion) -> bool:
        """Note a deletion; return whether the members that miss it will ask for it here."""
        self._node.follow_journal(self._edge.now_ns())
        has_custody = self._journal.note(deletion)
        return await self.save() and has_custody

    async def _on_remove(self, packet: Packet, channel: Channel) -> None:
        answer = Packet(found=b"")
        if packet.remove:
            answer.found = (await self.delete(rows_of(packet.remove))).tobytes()
        if packet.HasField("deletion"):
            packet.deletion.keys = packet.remove
            answer.has_custody = await self.note(packet.deletion)
        channel.send(answer)

    async def _on_question(self, packet: Packet, channel: Channel) -> None:
        if (asker := await self._edge.meet(packet)) is None:
            channel.close()
            return
        self._node.follow_journal(self._edge.now_ns())
        answer = self._journal.answer(asker, packet.journal)
        if not await self.save():
            answer.is_current = False
        channel.send(Packet(journal=answer))

    async def _ask(self, peer: Rumor) -> None:
        try:
            while True:
                question = Packet(journal=self._journal.question(), receiver=peer.boot)
                asking = self._edge.ask(peer.address, question)
                answer = (await asyncio.wait_for(asking, TCP_TIMEOUT_S)).journal
                async with self._learning:
                    for deletion in self._journal.missed(answer):
                        await self._apply(deletion)
                    self._journal.merge(peer, answer)
                if self._journal.standing is Standing.OUTDATED:
                    self._node.follow_journal(self._edge.now_ns())
                    self._edge.flush()
                if not answer.has_more:
                    return
        except PEER_ERRORS as error:
            _log.debug("%s has not told its deletions: %r", peer.address, error)
            self._node.inquiries.repeat(peer.boot)
        finally:
            self._asking -= 1
            self.changed.set()

    async def keep_learning(self, before_serving: Callable[[], Awaitable[None]]) -> None:
        """Ask other members now and then, and serve once that is safe."""
        node, called_at_s = self._node, 0.0
        while True:
            self.changed.clear()
            for peer in node.inquiries.take(self._edge.now_ns()):
                self._asking += 1
                self._edge.spawn(self._ask(peer))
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
                node.mail.exchanges += self._edge.random.sample(away, min(len(away), _MOST_CALLED))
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
        if self._journal.standing is Standing.OUTDATED:
            return (
                "it was away for longer than cluster.shared.deletions_kept_s, was forgotten, or "
                f"has lost its {NAME}"
            )
        unheard, members = self._journal.unheard(self._node.roster), self._node.roster.members
        named = sorted(at for at, each in members.items() if each.member.files_id in unheard)
        who = ", ".join(named[:_MOST_CALLED]) or "other members"
        return f"it waits to hear from {who} which blocks were deleted meanwhile"
