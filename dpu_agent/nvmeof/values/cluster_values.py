"""NVMe values in a cluster. Of all blocks in a key's places, that with the highest stamp counts.

A Store asks all members for their versions, writes to another place than the newest value has,
makes the copies, and then ends all older values by a deletion with its own stamp. A read that finds
a value without that deletion finishes its Store. Both need a majority:
``dpu_agent.cluster.protocol.deletions.majority``.

Invariants:
- The membership counts as sound only while no change of it waits to be judged.
- A Store's stamp is above its key's floor at its beginning, and above the span of restores.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from contextlib import AsyncExitStack
from typing import NamedTuple

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache.cursor import pieces
from dpu_agent.cache.stamps import Stamps
from dpu_agent.cluster.conversations.heads import prefix_of
from dpu_agent.cluster.protocol.deletions.value_marks import ValueMarks
from dpu_agent.cluster.protocol.directory.search import Search
from dpu_agent.cluster.protocol.limits import NEVER, SECOND
from dpu_agent.cluster.protocol.membership.roster import ALIVE, Rumor
from dpu_agent.cluster.protocol.stamps import ABSENT, OLDEST, RESTORED_SPAN_NS
from dpu_agent.cluster.replication.intake import surveyed_stamps
from dpu_agent.cluster.replication.value_protocol import MemberParts
from dpu_agent.core.feature import AgentParts
from dpu_agent.nvmeof.values.claims import Claims, claim_among_members
from dpu_agent.nvmeof.values.keys import KeyMap
from dpu_agent.nvmeof.values.lane_floors import ValueOrder
from dpu_agent.nvmeof.values.least_copies import LeastCopies
from dpu_agent.nvmeof.values.member_listing import MemberListing, OwnPage
from dpu_agent.nvmeof.values.member_survey import MemberSurvey
from dpu_agent.nvmeof.values.read_lease import ReadLease
from dpu_agent.nvmeof.values.shared import ValueKey
from dpu_agent.nvmeof.values.ties import TiedValues, separate_stamps
from kvlane.capsule import KeyArray, KeyStatus
from kvlane.errors import AgentUnreachableError, CapacityError
from kvlane.limits import KEY_BYTES

_FETCH_PAUSES_S = 0, 0.005, 0.05
_MOST_SURVEYS = 8
_COMPARED_AT_ONCE = 256
_START_OR_FORGET = "start them, or see `kvlane cluster forget`"
_NO_MAJORITY = f"half of the nodes or more do not answer; {_START_OR_FORGET}"


class _Newest(NamedTuple):
    """The answers of all members about one key."""

    place: int | None
    stamp: int
    has_older: bool
    unheard: int
    """The number of members that are away, silent or withholding."""
    survey: Search


class ClusterValues:
    """The ``SharedValues`` and the ``MemberValues`` of a member."""

    def __init__(self, parts: AgentParts, member: MemberParts, *, own_page: OwnPage) -> None:
        config = parts.config()
        self.own = parts.blocks
        self.edge = edge = member.edge
        self.intake = member.intake
        self._sources = parts.sources
        self._files = parts.files
        self._node = edge.node
        self._journal = edge.node.journal
        self._copies = member.copies
        self._deletions = member.deletions
        self._served = [KeyMap(each) for each in config.nvmeof.served()]
        self._journal.values.add_served_marks(b"".join(each.marks.raw for each in self._served))
        self._claims = (
            Claims(prefix_of(config.cluster), member.etcd, edge) if config.cluster.etcd else None
        )
        """They order conditional Stores, if the cluster has etcd."""
        self._keeper = member.keeper
        self._listing = MemberListing(edge, own_page)
        self._least = LeastCopies(edge, has_blocks=self.own.stores[-1].stats().blocks > 0)
        self.begin_repair = self._least.begin_repair
        self.end_repair = self._least.end_repair
        self._is_sound = False
        self._will_look = False
        self._lease = ReadLease(edge, member.deletions)
        self._order = ValueOrder(self._journal, (each.tenant for each in self._served))
        self.order_address = self._order.address
        self.ties = TiedValues(parts, member, served=self._served, values=self)
        self.survey = MemberSurvey(edge=edge, own=self.own, intake=self.intake)
        if self._served:
            edge.call_before_flush(self._lease.look)
            edge.call_before_flush(self._publish)
            edge.call_before_flush(self.ties.look)
        self._look_soon()

    def _assert_invariants(self) -> None:
        assert not (self._is_sound and self._will_look)

    @property
    def marks(self) -> ValueMarks:
        """The marks of the cluster's namespaces. Any thread may ask."""
        return self._journal.values.marks

    def note_member(self, old: Rumor | None, new: Rumor) -> None:
        """Follow a change of the membership."""
        if self._served:
            self._least.note_member(old, new)
        self._look_soon()

    def _look_soon(self) -> None:
        """Judge the membership once all changes of this moment are in."""
        self._is_sound = False
        self._publish()
        if not self._will_look:
            self._will_look = True
            asyncio.get_running_loop().call_soon(self._look)

    def _look(self) -> None:
        self._will_look = False
        roster = self._node.roster
        present = roster.by_boot.values()
        are_well = all(each.state == ALIVE and not each.member.withholds for each in present)
        self._is_sound = are_well and not roster.away()
        separate_stamps(self._node)
        self._publish()

    @property
    def _complete_at(self) -> int:
        """The time from which a value that the directory lacks does not exist."""
        knows_all = self._is_sound and not self._node.awaits_seed
        return self._node.settled_at if knows_all else NEVER

    def _publish(self) -> None:
        self._assert_invariants()
        self._order.publish(self._complete_at, self._lease.until_ns)

    def causes(self) -> dict[str, str]:
        """Return the present conditions."""
        majority, roster = self._node.majority, self._node.roster
        count = len(roster.by_boot), roster.absent()
        if not self._served or (majority.may_store(*count) and majority.may_read(*count)):
            return {}
        members = len(roster.by_boot) + len(roster.away())
        return {"majority_missing": f"this node reaches {len(roster.by_boot)} of {members} nodes"}

    # Reading

    def is_settled(self, key: ValueKey, hinted: Sequence[int]) -> bool:
        """Return whether the places that an EXIST has found need no survey."""
        if self._lease.until_ns <= self.edge.now_ns():
            return False
        if not hinted:
            is_complete = self.edge.now_ns() >= self._complete_at
            # A restore may just have brought a deleted value back, ahead of the directory.
            return is_complete and not self._journal.floors.of(key.places).any()
        block = key.places[hinted[0] :][:1]
        stamp = self.own.versions(block)["stamp"][0]
        floor = self._journal.floors.of(block)[0]
        return len(hinted) == 1 and stamp >= floor and self._is_finished(stamp, floor)

    def _is_finished(self, stamp: int, floor: int) -> bool:
        """Return whether a value's Store has ended the older ones, as far as the journal tells."""
        is_forgotten = stamp <= self._journal.forgotten_stamp and stamp != OLDEST
        return bool(stamp in (floor, self._journal.base_stamp) or is_forgotten)

    async def locate(self, key: ValueKey, *, fetches: bool) -> int | None:
        """Return the place of the newest value. With ``fetches``, bring it here."""
        if not await self._lease.hold():
            if key.is_persistent:
                raise self.refusal(_NO_MAJORITY)
            return None
        for pause_s in _FETCH_PAUSES_S:  # another Store may replace the value meanwhile
            await asyncio.sleep(pause_s)
            newest = await self._find_or_rule_out(key)
            if key.is_persistent and newest.stamp in (ABSENT, OLDEST):
                self._require_absent(key, newest, has_copies=True)
            if newest.place is None:
                return None
            if not fetches or await self._bring(key, newest):
                return newest.place
        raise self.refusal("the nodes that have its value do not send it; see their conditions")

    async def page(
        self, keys: KeyMap, first: bytes, most: int, *, is_persistent: bool
    ) -> list[bytes]:
        """List the keys of all members. Silent ones must not hide a persistent value."""
        found, unheard = await self._listing.page(keys, first, most)
        may_hide = self._node.awaits_seed or len(unheard) >= self._least.among(unheard)
        if is_persistent and may_hide:
            raise self.refusal(f"nodes that do not answer may have keys; {_START_OR_FORGET}")
        return found

    async def _find_or_rule_out(self, key: ValueKey) -> _Newest:
        """Return the newest value, or none once two surveys with the same floor have found none.

        Members answer at different moments, so one survey can miss both values of an overwrite.
        """
        last_floor = None
        for _ in range(_MOST_SURVEYS):
            newest = await self._find_newest(key)
            floor = int(self._journal.floors.of(key.places).max())
            if newest.place is not None or floor == last_floor:
                return newest
            last_floor = floor
        raise self.refusal("its key changes faster than the nodes answer; try again")

    async def _find_newest(self, key: ValueKey) -> _Newest:
        node = self._node
        places = key.places
        await self.edge.learn_members()
        survey = await self.edge.search(Search.survey, places)
        floors = self._journal.floors.of(places)
        stamps = self.stamps_in(survey, places)
        admitted = np.where(stamps >= floors, stamps, ABSENT).max(axis=0)
        stamp = int(admitted.max())
        place = int(admitted.argmax())
        unheard = len(survey.unheard) + NEVER * node.awaits_seed
        has_older = bool(((stamps > 0) & (stamps < stamp)).any())
        return _Newest(None if stamp == ABSENT else place, stamp, has_older, unheard, survey)

    def stamps_in(self, survey: Search, keys: KeyArray) -> Stamps:
        """Return one row of stamps for this member, and one for each holder."""
        ours = np.where(self.own.is_readable(keys), self.own.versions(keys)["stamp"], ABSENT)
        return np.array([ours, *(surveyed_stamps(survey, boot) for boot in survey.holders)])

    async def _bring(self, key: ValueKey, newest: _Newest) -> bool:
        """Return whether the newest value is here now."""
        assert newest.place is not None
        block = key.places[newest.place :][:1]
        if (
            self.own.versions(block)["stamp"][0] < newest.stamp
            or not self.own.is_readable(block)[0]
        ):
            await self.intake.take_newest(
                key.places, self._owner_of(key), newest.survey, newest.place
            )
        stamp = int(self.own.versions(block)["stamp"][0])
        if stamp < newest.stamp or not self.own.is_readable(block)[0]:
            return False
        is_finished = self._is_finished(stamp, self._journal.floors.of(block)[0])
        if newest.has_older or not is_finished:
            if stamp == OLDEST:  # another member may have restored a different one
                await self.ties.choose(key, newest.place, stamp)
            else:
                await self.finish(key, newest.place, stamp, is_read=True)
        return True

    def _require_absent(self, key: ValueKey, newest: _Newest, *, has_copies: bool) -> None:
        """Raise if so many members are unheard that they may have a key's only value."""
        is_known = self._journal.has_successor(key.places.tobytes())
        enough_to_hide = self._least.among(newest.survey.unheard) if has_copies else 1
        if newest.unheard >= (1 if is_known else enough_to_hide):
            raise self.refusal(f"nodes that do not answer may have its value; {_START_OR_FORGET}")

    # Repairs

    async def end_older(self) -> int:
        """End the older values of the persistent keys here, and count the keys that fail.

        A failed Store or a restore may leave some. Reads tell only while the journal reaches back.
        """
        own = self.own
        failed = 0
        if not self._served:
            return 0
        for piece in pieces(own.stores[-1:]):
            keys = piece.keys[self.marks.are_places(piece.keys)]
            # Equal values in the files of release 0.1.0 have another stamp on each member.
            keys = keys[own.keeps(keys) & (own.versions(keys)["stamp"] != self._journal.base_stamp)]
            for key_map in self._served if len(keys) else ():
                _, rows = key_map.marks.places_among(keys)
                for first in range(0, len(rows), _COMPARED_AT_ONCE):
                    some = rows[first : first + _COMPARED_AT_ONCE]
                    failed += await self._end_older_in(key_map.namespace, some)
            await asyncio.sleep(0)
        return failed

    async def _end_older_in(self, namespace: str, rows: NDArray[np.uint8]) -> int:
        """Do that for the keys with these rows of places."""
        keys = rows.reshape(-1, KEY_BYTES)
        survey = await self.edge.search(Search.survey_holders, keys)
        has_failed = (survey.statuses == KeyStatus.ABORTED).reshape(len(rows), -1).any(axis=1)
        stamps = self.stamps_in(survey, keys)
        by_key = stamps.reshape(len(stamps), len(rows), -1)
        is_older = (by_key > 0) & (by_key < by_key.max(axis=(0, 2), keepdims=True))
        for row in np.flatnonzero(is_older.any(axis=(0, 2))):
            key = ValueKey(namespace, True, rows[row])
            if (newest := await self._find_newest(key)).has_older and newest.place is not None:
                await self._bring(key, newest)
            has_failed[row] |= self._journal.floors.of(key.places).max() < by_key[:, row].max()
        return int(has_failed.sum())

    # Writing

    async def begin_store(
        self, key: ValueKey, must_exist: bool | None, *, is_empty: bool
    ) -> _Store | None:
        """Begin a Store; return None if its condition fails."""
        roster = self._node.roster
        if self._node.awaits_seed:
            raise self.refusal("this node has not found its cluster; see `kvlane status`")
        if not self._node.majority.may_store(len(roster.by_boot), roster.absent()):
            raise self.refusal(_NO_MAJORITY)
        async with AsyncExitStack() as claim:
            claims = self._claims if must_exist is not None else None
            name, until, is_claimed = key.places[0].tobytes(), NEVER, True
            if claims is not None:
                until = await claim.enter_async_context(claims.on(name))
            elif must_exist is False:  # two Stores that demand a value may both be right
                claiming = claim_among_members(self._keeper.members, name)
                is_claimed = await claim.enter_async_context(claiming)
            find = self._find_newest if must_exist is None else self._find_or_rule_out
            newest = await find(key)
            if must_exist is not None and newest.place is None:
                has_copies = claims is not None and key.is_persistent
                self._require_absent(key, newest, has_copies=has_copies)
            if must_exist not in (None, newest.place is not None):
                return None
            if not is_claimed:
                raise self.refusal(f"nodes that do not answer may store it too; {_START_OR_FORGET}")
            place = len(key.places) - 1 if is_empty else int(newest.place == 0)
            store = _Store(self, key, place, until)
            await store.begin(claim)
            return store

    async def finish(self, key: ValueKey, place: int, stamp: int, *, is_read: bool = False) -> bool:
        """Give a value its copies, and end the older ones; return whether both will last."""
        block = key.places[place:][:1]
        owner = self._owner_of(key)
        if key.is_persistent and not (await self._copies.secure(block, stamp, owner))[0]:
            return bool(self._journal.floors.of(block)[0] > stamp)  # a newer change has ended it
        deletion = self._node.new_deletion()
        deletion.keys = key.places.tobytes()
        deletion.stamp = stamp
        deletion.has_successor = True
        deletion.is_binding = True
        deletion.store_id = 0 if is_read else deletion.id
        spread = await self._deletions.spread(deletion)
        if (bound := await self._deletions.bind(deletion, spread)) is None:
            return False
        if bound.leased_ns and not is_read:
            await asyncio.sleep(bound.leased_ns / SECOND)
        return self._node.majority.may_store(
            bound.voters, self._node.roster.of_boots(bound.unheard)
        )

    @property
    def refused_blocks(self) -> int:
        """The number of persistent blocks for which this member has had no room."""
        return self._files.persistent_room.refused if self._files else 0

    def require_room(self, refused_before: int) -> None:
        """Raise ``CapacityError`` if full SSDs, here or elsewhere, explain a failed Store."""
        if self.refused_blocks > refused_before or self._copies.has_full_peer:
            raise CapacityError("too few nodes have room for the value; delete some, or add SSDs")

    def _owner_of(self, key: ValueKey) -> int:
        return self._sources.owner_of_name(key.namespace)

    def refusal(self, cause: str) -> AgentUnreachableError:
        """Log and return a command's error, since an NVMe status has no room for the cause."""
        self.edge.warn("an NVMe command is refused, because %s", cause)
        return AgentUnreachableError(cause)


class _Store:
    """The ``ValueStore`` of a member. It has the turn of its place until the block is stamped."""

    def __init__(self, values: ClusterValues, key: ValueKey, place: int, until: int) -> None:
        """``until`` is the stamp at which its claim ends."""
        self._values = values
        self._key = key
        self.place = place
        self._until = until
        self._block = key.places[place:][:1]
        self._clock = values.edge.node.clock
        self._stamp = 0

    def _assert_invariants(self, floor: int) -> None:
        assert self._stamp > floor + RESTORED_SPAN_NS

    async def begin(self, claim: AsyncExitStack) -> None:
        values = self._values
        async with AsyncExitStack() as turn:
            await turn.enter_async_context(values.intake.turns.on(self._block))
            if self.place < len(self._key.places) - 1:  # all empty values are equal
                is_there = values.own.versions(self._block)["stamp"] != ABSENT
                await turn.enter_async_context(values.own.superseding(self._block[is_there]))
            floor = int(values.edge.node.journal.floors.of(self._block)[0])
            self._clock.hear(floor + RESTORED_SPAN_NS)
            self._stamp = self._clock.new_stamp()
            self._assert_invariants(floor)
            self._require_claim()
            self._turn = turn.pop_all()
            self._claim = claim.pop_all()

    async def end(self, *, is_stored: bool) -> None:
        async with self._claim:
            async with self._turn:
                if is_stored:
                    self._values.own.stamp(self._block, self._stamp)
            if is_stored:
                refused = self._values.refused_blocks
                lasts = await self._values.finish(self._key, self.place, self._stamp)
                if not lasts and self._key.is_persistent:
                    self._values.require_room(refused)
                if not (lasts and await self._values.ties.settle(self._key)):
                    raise self._values.refusal("too few nodes have synced it; see `kvlane status`")
                self._require_claim()

    def _require_claim(self) -> None:
        if self._clock.read() >= self._until:
            raise self._values.refusal("it has outlasted its claim in etcd; store again")
