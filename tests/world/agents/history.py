"""The history of the hosts' calls, which limits the answers that a read may give.

A call that has failed may have taken effect, but only as of the time in which it ran.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field

from dpu_agent.cluster.protocol.limits import MS, NEVER

_DRIFT_NS = 50 * MS
"""Members that cannot hear each other agree on the time only so closely."""


@dataclass(eq=False)
class Call:
    """One change, with its times on the world's clock."""

    begin: int
    end: int = NEVER
    is_acknowledged: bool = False

    def precedes(self, other: Call) -> bool:
        """Return whether this call had surely taken effect, or failed, before the other began."""
        return self.end + _DRIFT_NS < other.begin


@dataclass(eq=False)
class Write(Call):
    """A STORE or an NVMe Store, or without a value a deletion."""

    value: bytes | None = None
    is_conditional: bool = False


@dataclass
class KeyHistory:
    """The writes of one block's key, or of one NVMe key."""

    writes: list[Write] = field(default_factory=lambda: [Write(-NEVER, -NEVER)])

    @property
    def deletions(self) -> list[Write]:
        """All tries to delete the key."""
        return [each for each in self.writes[1:] if each.value is None]

    def possible(self, begin: int, restores: Sequence[Call]) -> set[bytes | None]:
        """Return the answers that a sound cluster may give to a read that began at this time."""
        return self._outlasting([e for e in self.writes if e.end < begin], restores)

    def not_deleted(self, begin: int, restores: Sequence[Call]) -> set[bytes | None]:
        """Return the same for a member that is cut off, and so may lack newer values."""
        return {None} | self._outlasting([e for e in self.deletions if e.end < begin], restores)

    def _outlasting(self, ended: Sequence[Write], restores: Sequence[Call]) -> set[bytes | None]:
        newer = [each for each in ended if each.is_acknowledged]
        found = {each.value for each in self.writes if not any(map(each.precedes, newer))}
        for restore in restores:  # it brings back any value of a key that is deleted
            is_deleted = any(each.begin < restore.end for each in self.deletions)
            if is_deleted and not any(map(restore.precedes, newer)):
                found |= {each.value for each in self.writes if each.begin < restore.end}
        return found

    def is_alone(self, write: Write) -> bool:
        """Return whether no other write of the key has overlapped one."""
        return all(each is write or each.precedes(write) for each in self.writes)

    def was_created_twice(self, write: Write) -> bool:
        """Return whether another Store "only if absent" has succeeded beside this one."""
        rivals = (e for e in self.writes if e.is_conditional and e.is_acknowledged)
        return any(
            all(each.precedes(rival) and each.precedes(write) for each in self.deletions)
            for rival in rivals
            if rival is not write
        )


@dataclass(eq=False)
class Turn(Call):
    """A commit of one token."""

    first: Turn | None = None
    """The turn with which the conversation began that this one continues."""
    is_held: bool = False


@dataclass
class ConversationHistory:
    """The commits and drops under one name."""

    turns: dict[int, Turn] = field(default_factory=dict)
    drops: list[Call] = field(default_factory=list)
    reverts: int = 0
    rewound: set[int] = field(default_factory=set)
    """The guessed tokens that an acknowledged commit has removed."""

    def owed(self, begin: int) -> Iterator[int]:
        """Yield the tokens that were acknowledged before a time, and that no drop may have ended.

        A drop that has failed may end its conversation at any later time.
        """
        for token, turn in self.turns.items():
            survives = (
                drop.precedes(turn if drop.is_acknowledged else turn.first or turn)
                for drop in self.drops
            )
            if turn.is_acknowledged and turn.end < begin and all(survives):
                yield token

    def dropped(self, begin: int, restores: Sequence[Call]) -> Iterator[int]:
        """Yield the tokens that a confirmed drop had ended before a time."""
        drops = [each for each in self.drops if each.is_acknowledged and each.end < begin]
        final = [drop for drop in drops if all(each.precedes(drop) for each in restores)]
        for token, turn in self.turns.items():
            if any(map(turn.precedes, final)):
                yield token
