"""A simulated agent's work with its files: copies, repairs, and the journal of deletions."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from functools import lru_cache, partial

import numpy as np
from numpy.typing import NDArray

from kvlane.capsule import KeyArray
from kvlane.cluster.copies import Copying, keeps_copies
from kvlane.cluster.limits import MS, SECOND
from kvlane.cluster.placement import fingerprints_of, rows_of
from kvlane.cluster.roster import LEFT, rumor_of
from kvlane.cluster.search import Search
from kvlane.cluster.v1.gossip_pb2 import Deletion, Journal, Member
from kvlane_tools.world.agent_view import SimulatedAgent

_LOOK_EVERY_NS, _OFFER_LIMIT_NS = 500 * MS, 3 * SECOND


@dataclass
class Files:
    """All that a machine keeps over a crash."""

    files_id: int
    blocks: dict[bytes, bytes] = field(default_factory=dict)
    """The persistent blocks, for which there is always room."""
    journal: list[Journal] = field(default_factory=list)
    members: list[bytes] = field(default_factory=list)
    """The rumors that members.json gives."""


class Keeping:
    """Does for a machine what ``copies`` and ``deletions`` of ``dpu_agent.features.cluster`` do."""

    def __init__(self, machine: SimulatedAgent, files: Files | None) -> None:
        self._machine, self._node, self._files = machine, machine.node, files
        self.is_repairing = False
        self._node.keeps = self._keeps
        self._node.roster.hear(self._files.members if self._files else (), machine.now)
        machine.after(0, self._keep_looking)

    def _keeps(self, keys: KeyArray) -> NDArray[np.bool_]:
        kept = self._files.blocks if self._files else {}
        return np.array([key.tobytes() in kept for key in keys], np.bool_)

    def _keep_looking(self) -> None:
        self._look()
        self._machine.after(_LOOK_EVERY_NS, self._keep_looking)

    def _look(self) -> None:
        machine, node = self._machine, self._node
        for peer in node.inquiries.take(machine.now):
            machine.tell(peer, Keeping._answer, node.journal.question())
        self.save()
        if node.journal.is_current and node.roster.me.member.withholds:
            node.serve(machine.now)
            machine.announce_all()
        is_due = node.settings.copies > 1 and machine.now >= node.repairs.due_at
        if is_due and keeps_copies(node.roster.me) and not self.is_repairing:
            self._repair()

    # Deletions

    def save(self) -> None:
        """Bring the journal up to date, and write it and the list of members."""
        node = self._node
        node.follow_journal(self._machine.now)
        part = node.journal.take_unsaved(1000 * node.settings.deletions_kept_s)
        if self._files is not None:
            self._files.journal += [] if part is None else [part]
            known = [node.roster.members[at] for at in {*node.roster.peers, *node.roster.away()}]
            facts = sorted((each.address, each.boot, each.member.files_id) for each in known)
            self._files.members = [_note_of(*each) for each in facts]

    def note(self, deletion: Deletion) -> bool:
        """Note a deletion for the members that are away; return whether they will ask here."""
        self._node.follow_journal(self._machine.now)
        has_custody = self._node.journal.note(deletion)
        self.save()
        return has_custody

    def _answer(self, asker: SimulatedAgent, question: Journal) -> None:
        node = self._node
        if (rumor := node.roster.by_boot.get(asker.node.mail.boot)) is None:
            node.mail.exchanges.append(asker.address)
            asker.node.inquiries.repeat(node.mail.boot)
            return
        node.follow_journal(self._machine.now)
        answer = node.journal.answer(rumor, question)
        self.save()
        self._machine.tell(rumor, Keeping._learn, answer)

    def _learn(self, peer: SimulatedAgent, answer: Journal) -> None:
        for deletion in self._node.journal.missed(answer):
            self._machine.remove(map(bytes, rows_of(deletion.keys)))
        self._node.journal.merge(peer.node.roster.me, answer)
        self._look()

    # Copies

    def keep(self, keys: KeyArray, done: Callable[[NDArray[np.bool_]], None]) -> None:
        """Make stored blocks persistent here and elsewhere; ``done`` gets those with all copies."""
        self._machine.persist(keys)
        me = self._node.mail.boot
        self._copy(keys, [{me} if is_kept else set() for is_kept in self._keeps(keys)], done)

    def _copy(
        self, keys: KeyArray, keepers: Sequence[set[int]], done: Callable[[NDArray[np.bool_]], None]
    ) -> None:
        node, machine = self._node, self._machine
        plan = node.around().copies
        takers = list(node.copy_takers(plan, int(fingerprints_of(keys[:1])[0])))
        copying, unanswered = Copying(plan, takers, keepers), dict[int, list[int]]()

        def offer() -> None:
            unanswered.update(copying.offers())
            for boot, positions in unanswered.items():
                if (taker := node.roster.by_boot.get(boot)) is not None:
                    machine.tell(
                        taker, Keeping._take, keys[positions], partial(note, boot, positions)
                    )
                machine.after(_OFFER_LIMIT_NS, note, boot, positions, None)
            if not unanswered:
                if not (enough := copying.are_enough()).all():
                    node.repairs.ask(machine.now)
                done(enough)

        def note(boot: int, positions: list[int], synced: NDArray[np.bool_] | None) -> None:
            if unanswered.get(boot) is positions:
                copying.note(boot, unanswered.pop(boot), synced)
                if not unanswered:
                    offer()

        offer()

    def _take(self, giver: SimulatedAgent, keys: KeyArray, note: Callable[..., None]) -> None:
        machine = self._machine

        def answer() -> None:
            machine.persist(keys)
            machine.tell(
                giver.node.roster.me,
                lambda _keeping, _taker, synced: note(synced),
                self._keeps(keys),
            )

        if keeps_copies(self._node.roster.me):
            machine.fetch(giver.node.mail.boot, keys, answer)

    def _repair(self) -> None:
        node, machine, me = self._node, self._machine, self._node.mail.boot
        keys = rows_of(b"".join(self._files.blocks if self._files else ()))
        node.repairs.begin(machine.now)
        self.is_repairing = True

        def end(lacking: int) -> None:
            self.is_repairing = False
            node.repairs.end(lacking, machine.now)

        def copy(search: Search) -> None:
            found, plan = [{me, *each} for each in search.keepers()], node.around().copies
            short = [at for at, keepers in enumerate(found) if not plan.is_enough(keepers)]
            if due := node.to_repair(found, search):
                self._copy(
                    keys[due], [found[at] for at in due], lambda ok: end(len(short) - ok.sum())
                )
            else:
                end(len(short))

        node.search(Search.count_keepers, keys, 0, copy, machine.now)


@lru_cache(maxsize=4096)
def _note_of(address: str, boot: int, files_id: int) -> bytes:
    return rumor_of(Member(address=address, boot=boot, state=LEFT, files_id=files_id or None)).raw
