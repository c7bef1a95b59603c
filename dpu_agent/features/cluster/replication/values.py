"""NVMe values in a cluster. Of all blocks in a key's places, that with the highest stamp counts.

A Store asks all members for their versions, writes to another place than the newest value has,
makes the copies, and then ends all older values by a deletion with its own stamp. A read that finds
a value without that deletion finishes its Store.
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
from dpu_agent.core.feature import AgentParts
from dpu_agent.core.replicas import ValueKey
from dpu_agent.features.cluster.journal.deletions import Deletions
from dpu_agent.features.cluster.replication.claims import Claims
from dpu_agent.features.cluster.replication.copies import Copies
from dpu_agent.features.cluster.replication.intake import Intake, surveyed_stamps
from dpu_agent.features.cluster.replication.tied_values import TiedValues
from dpu_agent.features.cluster.replication.value_order import ValueOrder
from dpu_agent.features.cluster.transport.edge import TCP_TIMEOUT_S, Edge
from dpu_agent.features.cluster.transport.sockets import PEER_ERRORS
from kvlane.capsule import KeyArray, KeyStatus
from kvlane.cluster.limits import NEVER
from kvlane.cluster.roster import ALIVE, Rumor
from kvlane.cluster.search import Search
from kvlane.cluster.stamps import ABSENT, OLDEST, RESTORED_SPAN_NS
from kvlane.cluster.v1.gossip_pb2 import Packet
from kvlane.errors import AgentUnreachableError
from kvlane.limits import KEY_BYTES

_FETCH_PAUSES_S = 0, 0.005, 0.05
_MOST_SURVEYS = 8
_COMPARED_AT_ONCE = 256


class _Newest(NamedTuple):
    """The answers of all members about one key."""

    place: int | None
    stamp: int
    has_older: bool
    unheard: int
    """The number of members that are away, silent or withholding."""
    survey: Search


class ClusterValues:
    """The ``SharedValues`` of a member."""

    def __init__(
        self,
        parts: AgentParts,
        edge: Edge,
        intake: Intake,
        copies: Copies,
        deletions: Deletions,
    ) -> None:
        self.own, self._sources = parts.blocks, parts.sources
        self.edge, self._node, self._journal = edge, edge.node, edge.node.journal
        self.intake, self._copies, self._deletions = intake, copies, deletions
        self.claims: Claims | None = None
        """They order conditional Stores, if the cluster has etcd."""
        self._is_sound = self._will_look = False
        self._order = ValueOrder(self._journal, (each.tenant for each in intake.value_keys))
        self.order_address = self._order.address
        self.ties = TiedValues(parts, edge, intake, self)
        if intake.value_keys:
            edge.before_flush += self._publish, self.ties.look
        self.note_members()

    def note_members(self) -> None:
        """Follow a change of the membership, once all changes of this moment are in."""
        self._is_sound = False
        self._publish()
        if not self._will_look:
            self._will_look = True
            asyncio.get_running_loop().call_soon(self._look)

    def _look(self) -> None:
        roster, self._will_look = self._node.roster, False
        present = roster.by_boot.values()
        are_well = all(each.state == ALIVE and not each.member.withholds for each in present)
        self._is_sound = are_well and not roster.away()
        self._node.clock.position = roster.position()
        self._publish()

    @property
    def _complete_at(self) -> int:
        """The time from which a value that the directory lacks does not exist."""
        knows_all = self._is_sound and not self._node.awaits_seed
        return self._node.settled_at if knows_all else NEVER

    def _publish(self) -> None:
        self._order.publish(self._complete_at)

    # Reading

    def is_settled(self, key: ValueKey, hinted: Sequence[int]) -> bool:
        """Return whether the places that an EXIST has found need no survey."""
        if not hinted:
            is_complete = self.edge.now_ns() >= self._complete_at
            return is_complete and not self._journal.has_successor(key.places.tobytes())
        block = key.places[hinted[0] :][:1]
        stamp, floor = self.own.versions(block)["stamp"][0], self._journal.floors.of(block)[0]
        return len(hinted) == 1 and stamp >= floor and self._is_finished(stamp, floor)

    def _is_finished(self, stamp: int, floor: int) -> bool:
        """Return whether a value's Store has ended the older ones, as far as the journal tells."""
        is_forgotten = stamp <= self._journal.forgotten_stamp and stamp != OLDEST
        return bool(stamp in (floor, self._journal.base_stamp) or is_forgotten)

    async def locate(self, key: ValueKey, *, fetches: bool) -> int | None:
        """Return the place of the newest value. With ``fetches``, bring it here."""
        for pause_s in _FETCH_PAUSES_S:  # another Store may replace the value meanwhile
            await asyncio.sleep(pause_s)
            newest = await self._find_or_rule_out(key)
            if key.is_persistent and newest.stamp in (ABSENT, OLDEST):
                self._require_absent(key, newest, has_copies=True)
            if newest.place is None:
                return None
            if not fetches or await self._bring(key, newest):
                return newest.place
        raise self.refusal("the members that have its value do not send it; see their conditions")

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
        raise self.refusal("its key changes faster than the members answer; try again")

    async def _find_newest(self, key: ValueKey) -> _Newest:
        node, places = self._node, key.places
        await self.edge.learn_members()
        survey = await self.edge.search(Search.survey, places)
        floors = self._journal.floors.of(places)
        stamps = self._stamps_in(survey, places, floors)
        admitted = np.where(stamps >= floors, stamps, ABSENT).max(axis=0)
        stamp, place = int(admitted.max()), int(admitted.argmax())
        unheard = len(survey.unheard) + NEVER * node.awaits_seed
        has_older = bool(((stamps > 0) & (stamps < stamp)).any())
        return _Newest(None if stamp == ABSENT else place, stamp, has_older, unheard, survey)

    def _stamps_in(self, survey: Search, keys: KeyArray, floors: Stamps) -> Stamps:
        """Return one row of stamps for this member, and one for each holder."""
        ours = np.where(self.own.is_readable(keys), self.own.versions(keys)["stamp"], ABSENT)
        return np.array([ours, *(surveyed_stamps(survey, boot, floors) for boot in survey.holders)])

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
        members = self._node.roster.by_boot.values()
        # A Store of an earlier release ends the older value by itself, and may be doing so now.
        if (newest.has_older or not is_finished) and all(e.member.orders_writes for e in members):
            if stamp == OLDEST:  # another member may have restored a different one
                await self.ties.choose(key, newest.place, stamp)
            else:
                await self.finish(key, newest.place, stamp, is_read=True)
        return True

    def _require_absent(self, key: ValueKey, newest: _Newest, *, has_copies: bool) -> None:
        """Raise if so many members are unheard that they may have a key's only value."""
        is_known = self._journal.has_successor(key.places.tobytes())
        enough_to_hide = self._copies.least.among(newest.survey.unheard) if has_copies else 1
        if newest.unheard >= (1 if is_known else enough_to_hide):
            raise self.refusal(
                "members that do not answer may have its value; start them, or see `kvlane cluster "
                "forget`"
            )

    # Repairs

    async def end_older(self) -> int:
        """End the older values of the persistent keys here, and count the keys that fail.

        A failed Store or a restore may leave some. Reads tell only while the journal reaches back.
        """
        own, failed, present = self.own, 0, self._node.roster.by_boot.values()
        if not (self.intake.value_keys and all(each.member.orders_writes for each in present)):
            return 0
        for piece in pieces(own.stores[-1:]):
            keys = piece.keys[self.intake.are_values(piece.keys)]
            # Equal values of an earlier release have another stamp on each member.
            keys = keys[own.keeps(keys) & (own.versions(keys)["stamp"] != self._journal.base_stamp)]
            for key_map in self.intake.value_keys if len(keys) else ():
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
        stamps = self._stamps_in(survey, keys, np.zeros(len(keys), np.int64))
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
        if self._node.awaits_seed:
            raise self.refusal("this member has not found its cluster; see `kvlane status`")
        async with AsyncExitStack() as claim:
            claims, until = self.claims if must_exist is not None else None, NEVER
            if claims is not None:
                until = await claim.enter_async_context(claims.on(key.places[0].tobytes()))
            find = self._find_newest if must_exist is None else self._find_or_rule_out
            newest = await find(key)
            if must_exist is not None and newest.place is None:
                has_copies = claims is not None and key.is_persistent
                self._require_absent(key, newest, has_copies=has_copies)
            if must_exist not in (None, newest.place is not None):
                return None
            place = len(key.places) - 1 if is_empty else int(newest.place == 0)
            self._require_former_release(newest.survey)
            if not is_empty:
                await self._clear_former_release(key, place, newest.survey)
            store = _Store(self, key, place, until)
            await store.begin(claim)
            return store

    async def finish(self, key: ValueKey, place: int, stamp: int, *, is_read: bool = False) -> bool:
        """Give a value its copies, and end the older ones; return whether both will last."""
        block, owner = key.places[place:][:1], self._owner_of(key)
        if key.is_persistent and not (await self._copies.secure(block, stamp, owner))[0]:
            return bool(self._journal.floors.of(block)[0] > stamp)  # a newer change has ended it
        deletion = self._node.new_deletion()
        deletion.keys, deletion.stamp, deletion.has_successor = key.places.tobytes(), stamp, True
        deletion.is_binding = True
        deletion.store_id = 0 if is_read else deletion.id
        former_keys = np.delete(key.places, place, axis=0).tobytes()
        spread = await self._deletions.spread(deletion, former_keys)
        return await self._deletions.bind(deletion, spread)

    def _owner_of(self, key: ValueKey) -> int:
        return self._sources.owner_of_name(key.namespace)

    def refusal(self, cause: str) -> AgentUnreachableError:
        """Log and return a command's error, since an NVMe status has no room for the cause."""
        self.edge.warn("an NVMe command is refused, because %s", cause)
        return AgentUnreachableError(cause)

    # Beside members of an earlier release, whose values have no stamps

    def of_former_release(self) -> list[Rumor]:
        """Return those that may be running."""
        members = self._node.roster.members.values()
        return [each for each in members if not (each.member.orders_writes or each.has_stopped)]

    def _require_former_release(self, survey: Search) -> None:
        """The older value of a silent one would pass for a new one at its return."""
        for each in self.of_former_release() if survey.unheard else ():
            if each.boot in survey.unheard:
                raise self.refusal(
                    f"{each.address} runs an earlier release and does not answer; start it, or see "
                    f"`kvlane cluster forget`"
                )

    async def _clear_former_release(self, key: ValueKey, place: int, survey: Search) -> None:
        """They would count an older block in the place as a copy."""
        for boot, held in survey.holders.items():
            peer = self._node.roster.by_boot.get(boot)
            if peer is not None and place in held and not peer.member.orders_writes:
                removal = Packet(remove=key.places[place].tobytes(), receiver=boot)
                try:
                    await asyncio.wait_for(self.edge.ask(peer.address, removal), TCP_TIMEOUT_S)
                except PEER_ERRORS:
                    raise self.refusal(f"{peer.address} does not answer; store again") from None

    async def outrank_copies(self, key: ValueKey, place: int) -> bool:
        """Finish a Store again with new stamps, until no member has a block in another place.

        A copy of their older value is stamped as it arrives, which may be during the Store.
        """
        block, others = key.places[place:][:1], np.delete(key.places, place, axis=0)
        present = self._node.roster.by_boot
        for _ in range(_MOST_SURVEYS):
            self._require_former_release(survey := await self.edge.search(Search.survey, others))
            if any(not present[boot].member.withholds for boot in survey.unheard & present.keys()):
                break
            highest = self._stamps_in(survey, others, self._journal.floors.of(others)).max()
            if highest == ABSENT:
                return True
            # The block may also be that of a later Store, whose deletion this member has missed.
            for boot in survey.versions.keys() & survey.holders.keys():
                if boot not in present or not await self._deletions.learn_from(present[boot]):
                    return False
            async with self.intake.turns.on(block):
                ours = self.own.versions(block)["stamp"]
                if not self._journal.floors.admit(block, ours)[0]:  # a newer change has ended it
                    return True
                self.own.stamp(block, stamp := int(max(highest, ours[0])) + 1)
            if not await self.finish(key, place, stamp):
                break
        return False


class _Store:
    """The ``ValueStore`` of a member. It has the turn of its place until the block is stamped."""

    def __init__(self, values: ClusterValues, key: ValueKey, place: int, until: int) -> None:
        """``until`` is the stamp at which its claim ends."""
        self._values, self._key, self.place, self._until = values, key, place, until
        self._block, self._clock = key.places[place:][:1], values.edge.node.clock
        self._stamp, self._is_upgrading = 0, bool(values.of_former_release())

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
            self._require_claim()
            self._turn, self._claim = turn.pop_all(), claim.pop_all()

    async def end(self, *, is_stored: bool) -> None:
        async with self._claim:
            async with self._turn:
                if is_stored:
                    self._values.own.stamp(self._block, self._stamp)
            if is_stored:
                lasts = await self._values.finish(self._key, self.place, self._stamp)
                if lasts and (self._is_upgrading or self._values.of_former_release()):
                    lasts = await self._values.outrank_copies(self._key, self.place)
                if not (lasts and await self._values.ties.settle(self._key)):
                    raise self._values.refusal(
                        "too few members have synced it; see `kvlane status`"
                    )
                self._require_claim()

    def _require_claim(self) -> None:
        if self._clock.read() >= self._until:
            raise self._values.refusal("it has outlasted its claim in etcd; store again")
