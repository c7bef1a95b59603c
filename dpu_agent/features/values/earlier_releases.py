"""The rules that only the members and the backups of earlier releases need.

Their members give values no stamps. Their backups record no namespaces, so only the form of the
keys is left: the places of a key share three words and differ in the last, and AES and BLAKE2 make
all of that look random.
"""

from __future__ import annotations

import asyncio
from collections.abc import Iterable, Sequence
from typing import Protocol

import numpy as np
from numpy.typing import NDArray

from dpu_agent.base.key_set import KeySet
from dpu_agent.cache.cursor import pieces
from dpu_agent.cache.stamps import Stamps
from dpu_agent.cache.store import BlockStore
from dpu_agent.cluster.deletions.value_marks import PLACE_COUNT
from dpu_agent.cluster.directory.search import Search
from dpu_agent.cluster.membership.roster import Rumor
from dpu_agent.cluster.stamps import ABSENT
from dpu_agent.core.local_blocks import LocalBlocks
from dpu_agent.features.cluster.replication.value_protocol import MemberParts
from dpu_agent.features.cluster.transport.edge import TCP_TIMEOUT_S
from dpu_agent.features.cluster.transport.sockets import PEER_ERRORS
from dpu_agent.features.values.shared import ValueKey
from dpu_agent.segments.requests import Advance
from dpu_agent.tiers.lower_tier import Mask, key_rows
from kvlane.capsule import KeyArray
from kvlane.cluster.v1.gossip_pb2 import Packet
from kvlane.limits import KEY_BYTES

_WORD_BYTES, _SHARED_BYTES = 8, 24
_SHARED = np.dtype(f"S{_SHARED_BYTES}")
_IS_SHARED = np.arange(KEY_BYTES) < _SHARED_BYTES
_MOST_ZEROS_IN_WORD, _HIGHEST_ASCII = 4, 0x7F
_MOST_SURVEYS = 8


class _Values(Protocol):
    def stamps_in(self, survey: Search, keys: KeyArray, floors: Stamps) -> Stamps: ...

    async def finish(self, key: ValueKey, place: int, stamp: int) -> bool: ...

    def refusal(self, cause: str) -> Exception: ...


class EarlierMembers:
    """The additions to a Store beside members of an earlier release."""

    def __init__(self, own: LocalBlocks, member: MemberParts, *, values: _Values) -> None:
        self._own = own
        self._edge = member.edge
        self._node = member.edge.node
        self._floors = member.edge.node.journal.floors
        self._intake = member.intake
        self._deletions = member.deletions
        self._values = values

    def running(self) -> list[Rumor]:
        """Return those that may be running."""
        members = self._node.roster.members.values()
        return [each for each in members if not (each.member.orders_writes or each.has_stopped)]

    def require_answers(self, survey: Search) -> None:
        """Refuse a Store beside a silent one, whose older value would later pass for a new one."""
        for each in self.running() if survey.unheard else ():
            if each.boot in survey.unheard:
                raise self._values.refusal(
                    f"{each.address} runs an earlier release and does not answer; start it, or see "
                    f"`kvlane cluster forget`"
                )

    async def clear_place(self, key: ValueKey, place: int, survey: Search) -> None:
        """Remove their older block from a Store's place, where it would count as a replica."""
        for boot, held in survey.holders.items():
            peer = self._node.roster.by_boot.get(boot)
            if peer is not None and place in held and not peer.member.orders_writes:
                removal = Packet(remove=key.places[place].tobytes(), receiver=boot)
                try:
                    await asyncio.wait_for(self._edge.ask(peer.address, removal), TCP_TIMEOUT_S)
                except PEER_ERRORS:
                    cause = f"{peer.address} does not answer; store again"
                    raise self._values.refusal(cause) from None

    async def outrank_copies(self, key: ValueKey, place: int) -> bool:
        """Finish a Store again with new stamps, until no member has a block in another place.

        A copy of their older value is stamped as it arrives, which may be during the Store.
        """
        block = key.places[place:][:1]
        others = np.delete(key.places, place, axis=0)
        present = self._node.roster.by_boot
        for _ in range(_MOST_SURVEYS):
            survey = await self._edge.search(Search.survey, others)
            self.require_answers(survey)
            if any(not present[boot].member.withholds for boot in survey.unheard & present.keys()):
                break
            highest = self._values.stamps_in(survey, others, self._floors.of(others)).max()
            if highest == ABSENT:
                return True
            # The block may also be that of a later Store, whose deletion this member has missed.
            for boot in survey.versions.keys() & survey.holders.keys():
                if boot not in present or not await self._deletions.learn_from(present[boot]):
                    return False
            async with self._intake.turns.on(block):
                ours = self._own.versions(block)["stamp"]
                if not self._floors.admit(block, ours)[0]:  # a newer change has ended it
                    return True
                self._own.stamp(block, stamp := int(max(highest, ours[0])) + 1)
            if not await self._values.finish(key, place, stamp):
                break
        return False


def find_overwritten(
    batches: Iterable[KeyArray], stores: Sequence[BlockStore], advance: Advance
) -> KeySet:
    """Among absent keys, return those whose NVMe key seems to have another place in the stores."""
    found, absent = KeySet(), _candidates(batches, stores, advance)
    if not len(absent):
        return found
    shared, groups, sizes = np.unique(_shared_part(absent), return_inverse=True, return_counts=True)
    present_words = np.zeros((len(shared), _WORD_BYTES), np.uint8)
    has_present = np.zeros(len(shared), np.bool_)
    for piece in pieces(stores):
        theirs = _shared_part(piece.keys)
        nearest = shared.searchsorted(theirs) % len(shared)
        matches = shared[nearest] == theirs
        present_words[nearest[matches]] = piece.keys[matches, _SHARED_BYTES:]
        has_present[nearest[matches]] = True
        np.add.at(sizes, nearest[matches], 1)
        advance(0, 0)
    most_places = PLACE_COUNT * len(stores)  # a block that is demoted meanwhile comes again
    rows = np.flatnonzero((has_present & (sizes <= most_places))[groups])
    differences = absent[rows]
    differences[:, _SHARED_BYTES:] ^= present_words[groups[rows]]
    found.add(absent[rows[_look_random(differences)]])
    return found


def _candidates(
    batches: Iterable[KeyArray], stores: Sequence[BlockStore], advance: Advance
) -> KeyArray:
    """Return the keys that begin as a present one does. This takes 8 bytes for a present block."""
    present = KeySet()
    for piece in pieces(stores, once=False):
        present.add(piece.keys * _IS_SHARED)
        advance(0, 0)
    return np.concatenate(
        [key_rows([]), *(keys[present.has(keys * _IS_SHARED)] for keys in batches)]
    )


def _shared_part(keys: KeyArray) -> NDArray[np.bytes_]:
    return np.ascontiguousarray(keys[:, :_SHARED_BYTES]).view(_SHARED).ravel()


def _look_random(keys: KeyArray) -> Mask:
    """Padding, counters and text fail this test. Random bytes fail it once in 2^31 times."""
    zeros = (keys == 0).reshape(-1, KEY_BYTES // _WORD_BYTES, _WORD_BYTES).sum(axis=2)
    is_text = (keys <= _HIGHEST_ASCII).all(axis=1)
    is_random: Mask = (zeros <= _MOST_ZEROS_IN_WORD).all(axis=1) & ~is_text
    return is_random
