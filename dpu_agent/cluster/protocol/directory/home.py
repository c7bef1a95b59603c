"""A home's part of the directory: it follows one stream from each holder and answers lookups.

Invariants:
- A stream's number stands for its holder until it is retired.
- Number 0 stands for no holder, and is never free or retired. Each number has a zone.
- A removal is scheduled exactly while retired numbers wait for it.
"""

from __future__ import annotations

import zlib
from collections.abc import Callable
from dataclasses import dataclass, field
from itertools import islice

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cluster.protocol.directory._table_kernels import OTHER_ZONE, REMOVAL, fill_costs
from dpu_agent.cluster.protocol.directory.digests import Digests
from dpu_agent.cluster.protocol.directory.table import END, EntryTable
from dpu_agent.cluster.protocol.limits import (
    BUCKET_SHIFT,
    BUCKETS,
    HOLDERS_PER_ANSWER,
    HOLDERS_PER_QUESTION,
    MAX_ASKED_HOLDERS,
    MAX_BODY_BYTES,
    MS,
    NEVER,
    SECOND,
)
from dpu_agent.cluster.protocol.membership.mail import Mail
from dpu_agent.cluster.protocol.membership.roster import DEAD, Roster, Rumor, rumor_of
from dpu_agent.cluster.protocol.placement.homes import Words, unpack
from kvlane.base.seams import Rng
from kvlane.cluster.v1.gossip_pb2 import Changes, Holders, Member, Packet, Position

_UPKEEP_NS, _STEP_NS = SECOND, 10 * MS
_DROPPED_WORDS_PER_STEP = 1 << 18
_HINT_BYTES = 9
_MOST_HINTS = MAX_BODY_BYTES // _HINT_BYTES

Doubt = frozenset[int] | None
"""The holders whose entries a home may lack; None for many."""


@dataclass(slots=True)
class _HolderStream:
    """The position in one holder's stream."""

    boot: int
    run: int
    number: int
    """The holder's number in the table; 0 after its entries were dropped."""
    sequence: int = 0
    digests: Digests = field(default_factory=lambda: Digests(BUCKET_SHIFT))


def zone_number(zone: str) -> int:
    """The number that stands for a zone on all members."""
    return zlib.crc32(zone.encode())


def most_holders(keys: int, wants_all: bool) -> int:
    """The number of holders that an answer names for each of so many keys."""
    return max(HOLDERS_PER_ANSWER, wants_all * HOLDERS_PER_QUESTION // max(keys, 1))


class Directory:
    """Entries that say which member has announced a fingerprint. Each is only a hint."""

    def __init__(self, roster: Roster, mail: Mail, rng: Rng) -> None:
        self._roster, self._mail = roster, mail
        self.table = EntryTable(rng)
        self._streams: dict[str, _HolderStream] = {}
        self._partial: dict[int, None] = {}
        """The boot numbers of the present holders that have more entries to send."""
        self._boots = np.zeros(1, np.uint64)
        """The holder of each number; 0 for a number that is retired or free."""
        self._zones = np.zeros(1, np.int64)
        self._retired: list[int] = []
        self._free: list[int] = []
        self._dropping: list[int] = []
        """The retired numbers whose entries are being removed, from ``_drop_start`` on."""
        self._drop_start = 0
        self._upkeep_at = self._drop_at = NEVER
        self.on_holders: Callable[[], None] = lambda: None
        """Is called when a holder has gained or lost its number, or ``doubt`` may have changed."""
        self.handlers = {"changes": self._on_changes, "where": self._on_where}

    def _assert_invariants(self, stream: _HolderStream | None = None) -> None:
        if stream is not None and stream.number:
            assert int(self._boots[stream.number]) == stream.boot
        assert not self._boots[0]
        assert len(self._free) + len(self._retired) + len(self._dropping) < len(self._boots)
        assert len(self._zones) == len(self._boots)
        assert bool(self._retired or self._dropping) == (self._drop_at != NEVER)

    @property
    def due_at(self) -> int:
        """The time of the next ``tick``."""
        return min(self._upkeep_at, self._drop_at)

    @property
    def is_filling(self) -> bool:
        """True while some holder has more entries to send. Any thread may call."""
        return bool(self._partial)

    def watch_holders(self, on_holders: Callable[[], None]) -> None:
        """Have ``on_holders`` called from now on."""
        self.on_holders = on_holders

    def holders(self, fingerprints: Words, asker: Rumor, most: int) -> tuple[list[int], list[int]]:
        """Positions of fingerprints, and the boot number of another holder for each."""
        found = self.table.find(fingerprints, self._costs(asker), most)
        positions, columns = found.nonzero()
        return positions.tolist(), self._boots[found[positions, columns]].tolist()

    def doubt(self, asker: int) -> Doubt:
        """Return the holders other than the asker whose entries have not all come."""
        present = self._roster.by_boot
        others = (boot for boot in self._partial if boot != asker and boot in present)
        serving = (boot for boot in others if not present[boot].member.withholds)
        holders = frozenset(islice(serving, MAX_ASKED_HOLDERS + 1))
        return holders if len(holders) <= MAX_ASKED_HOLDERS else None

    def costs(
        self, asker: Rumor, distance: Callable[[int], int | None]
    ) -> tuple[NDArray[np.uint64], Words]:
        """The boot number and the cost of each holder's number; nearer holders cost less."""
        costs = self._costs(asker)
        for number in np.flatnonzero(costs >= 0).tolist():
            far = distance(int(self._boots[number]))
            costs[number] = -1 if far is None else costs[number] + far * 2 * OTHER_ZONE
        return self._boots, costs

    def holder_arrays(self) -> tuple[NDArray[np.uint64], Words]:
        """Return copies of the boot number and the zone of each holder's number."""
        return self._boots.copy(), self._zones.copy()

    def _costs(self, asker: Rumor) -> Words:
        costs, boots = np.empty(len(self._boots), np.int64), self._boots.view(np.int64)
        boot = int(np.uint64(asker.boot).view(np.int64))
        fill_costs(boots, self._zones, boot, zone_number(asker.member.zone), costs)
        return costs

    def entries(self) -> dict[int, Words]:
        """The fingerprints of each holder by its boot number; this reads the whole table."""
        boots = enumerate(self._boots.tolist())
        return {boot: self.table.fingerprints(number) for number, boot in boots if boot}

    def note_member(self, old: Rumor | None, member: Rumor, now: int) -> None:
        """Drop the entries of a member that is gone or has restarted, and await a newcomer's."""
        stream = self._streams.get(member.address)
        if stream is not None and (member.state >= DEAD or member.boot != stream.boot):
            self._retire(stream, now)
        elif stream is not None and not stream.number:
            self._upkeep_at = now
        has_come = old is None or old.boot != member.boot or old.state >= DEAD
        if old is not None and (has_come or member.state >= DEAD):
            self._note_partial(old.boot, is_partial=False)
        if has_come and member.state < DEAD:
            self._note_partial(member.boot, is_partial=True)
            self._upkeep_at = min(self._upkeep_at, now + _UPKEEP_NS)

    def _note_partial(self, boot: int, *, is_partial: bool) -> None:
        if is_partial != (boot in self._partial):
            if is_partial:
                self._partial[boot] = None
            else:
                del self._partial[boot]
            self.on_holders()

    def tick(self, now: int) -> None:
        """Remove some retired entries, and ask members that are back for a new run."""
        if now >= self._drop_at:
            self._drop_some(now)
        if now >= self._upkeep_at:
            self._ask_for_runs(now)

    def _drop_some(self, now: int) -> None:
        """Lookups pass retired entries over, so their removal only frees memory and numbers."""
        if not self._dropping:
            self._dropping, self._retired, self._drop_start = self._retired, [], 0
        start = self._drop_start
        self._drop_start = self.table.drop(self._dropping, start, _DROPPED_WORDS_PER_STEP)
        if self._drop_start == END:
            self._free += self._dropping
            self._dropping = []
        self._drop_at = now + _STEP_NS if self._dropping or self._retired else NEVER
        self._assert_invariants()

    def _ask_for_runs(self, now: int) -> None:
        self._upkeep_at = NEVER
        for address, stream in list(self._streams.items()):
            if address not in self._roster.members:
                del self._streams[address]
            elif not stream.number and stream.boot in self._roster.by_boot:
                self._acknowledge(address, stream, Position())
                self._upkeep_at = now + _UPKEEP_NS
        for holder in filter(None, map(self._roster.by_boot.get, self._partial)):
            known = self._streams.get(holder.address)
            if known is None or known.boot != holder.boot:  # it may not have seen this one come
                lost = Packet(receiver=holder.boot, position=Position(is_lost=True))
                self._mail.send(holder.address, lost)
                self._upkeep_at = now + _UPKEEP_NS

    def _retire(self, stream: _HolderStream, now: int) -> None:
        if stream.number:
            self._boots[stream.number] = 0
            self._retired.append(stream.number)
            stream.number = 0
            self.on_holders()
            self._upkeep_at = min(self._upkeep_at, now + _UPKEEP_NS)
            self._drop_at = min(self._drop_at, now + _UPKEEP_NS)
            self._assert_invariants()

    def _new_number(self, holder: Rumor) -> int:
        if not self._free:
            size = len(self._boots)
            self._free = list(range(size, 2 * size))
            self._boots = np.concatenate([self._boots, np.zeros(size, np.uint64)])
            self._zones = np.concatenate([self._zones, np.zeros(size, np.int64)])
        number = self._free.pop()
        self._boots[number] = holder.boot
        self._zones[number] = zone_number(holder.member.zone)
        self.on_holders()
        return number

    def _on_changes(self, packet: Packet, now: int) -> None:
        holder, batch = self._roster.by_boot.get(packet.boot), packet.changes
        if holder is None:
            return  # the batch comes again, and gossip may have named its sender by then
        stream = self._streams.get(holder.address)
        if stream is None or stream.boot != holder.boot or batch.run > stream.run:
            if stream is not None:
                self._retire(stream, now)
            stream = _HolderStream(holder.boot, batch.run, self._new_number(holder))
            self._streams[holder.address] = stream
            self._note_partial(holder.boot, is_partial=True)
        if batch.run == stream.run:
            position = Position(has_gap=batch.sequence > stream.sequence)
            if stream.number and batch.sequence == stream.sequence:
                position.differing_buckets.extend(self._take(stream, batch))
            self._acknowledge(holder.address, stream, position)
        self._assert_invariants(stream)

    def _take(self, stream: _HolderStream, batch: Changes) -> list[int]:
        """Apply the next batch of a stream; return the buckets that its digests show as wrong."""
        differing = stream.digests.differing(batch.digests) if batch.digests else []
        if batch.HasField("cleared_bucket") and (bucket := batch.cleared_bucket) < BUCKETS:
            self.table.drop_range(stream.number, bucket << BUCKET_SHIFT, bucket + 1 << BUCKET_SHIFT)
            stream.digests.clear(bucket)
        if batch.records:
            records = unpack(batch.records)
            stream.digests.toggle(records[self.table.apply(records, stream.number)] & REMOVAL - 1)
        stream.sequence += 1
        self._note_partial(stream.boot, is_partial=batch.is_partial)
        return differing

    def _acknowledge(self, address: str, stream: _HolderStream, position: Position) -> None:
        position.run, position.sequence = stream.run, stream.sequence
        position.is_lost = not stream.number
        self._mail.send(address, Packet(receiver=stream.boot, position=position))

    def _on_where(self, packet: Packet, _now: int) -> None:
        """A member that has just started is answered before gossip has named it."""
        asker = self._roster.by_boot.get(packet.boot) or rumor_of(Member(boot=packet.boot))
        asked = unpack(packet.where)
        positions, boots = self.holders(asked, asker, most_holders(len(asked), packet.wants_all))
        answer = Holders(positions=positions[:_MOST_HINTS], boots=boots[:_MOST_HINTS])
        doubt, room = self.doubt(asker.boot), MAX_BODY_BYTES - _HINT_BYTES * len(boots)
        if doubt is None or 8 * len(doubt) > room:  # also if hints were left out
            answer.lacks_many = True
        else:
            answer.lacks.extend(sorted(doubt))
        reply = Packet(receiver=packet.boot, number=packet.number, holders=answer)
        self._mail.send(packet.sender, reply)
