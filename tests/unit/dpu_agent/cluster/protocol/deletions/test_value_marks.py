"""Members recognise NVMe values by marks, which their journals learn and keep."""

import numpy as np

from dpu_agent.cluster.protocol.deletions.journal import DeletionJournal
from dpu_agent.cluster.protocol.deletions.value_marks import ValueMarks
from dpu_agent.cluster.protocol.membership.roster import rumor_of
from dpu_agent.cluster.protocol.placement.homes import rows_of
from dpu_agent.nvmeof.values.keys import KeyMap
from kvlane.cluster.v1.gossip_pb2 import Deletion, Member

KEYS = KeyMap("team/kv")
PLACES = b"".join(KEYS.places_of(b"key"))
FIRST, SECOND = (Member(address=f"10.0.0.{n}:1", boot=n, files_id=n) for n in (1, 2))
KEPT_MS = 60_000


def recognises(journal):
    return journal.value_marks.are_places(rows_of(PLACES)).all()


def test_each_place_gives_all_places_of_its_key():
    marks = KeyMap("team/other").marks.joined(KEYS.marks.raw)
    for length in range(1, 17):
        places = b"".join(KEYS.places_of(b"k" * length))
        rows, found = marks.places_among(rows_of(bytes(32) + places))
        assert (rows.tolist(), found.tobytes()) == ([1, 2, 3], places * 3)


def test_other_blocks_are_no_values():
    blocks = rows_of(np.random.default_rng(0).bytes(32_000) + PLACES)
    for marks in ValueMarks(), ValueMarks(b"cut"), KeyMap("team/other").marks:
        assert not marks.are_places(blocks).any()
        assert not len(marks.places_among(blocks)[0])


def test_the_marks_of_a_store_outlast_its_deletion_and_reach_other_members():
    journal = DeletionJournal(FIRST, [], 0)
    journal.note(Deletion(id=1, keys=PLACES, stamp=1))
    assert not recognises(journal)  # a host may delete any three blocks
    journal.note(Deletion(id=2, keys=PLACES, stamp=2, has_successor=True))
    journal.advance(10**12, KEPT_MS)
    journal = DeletionJournal(FIRST, [journal.take_unsaved(KEPT_MS, whole=True)], 0)
    assert (len(journal), recognises(journal)) == (0, True)

    other = DeletionJournal(SECOND, [], 0)
    saved = [other.take_unsaved(KEPT_MS)]
    other.merge(rumor_of(FIRST), journal.answer(rumor_of(SECOND), other.question()))
    saved.append(other.take_unsaved(KEPT_MS))
    assert recognises(DeletionJournal(SECOND, saved, 0))


def test_known_marks_are_neither_sent_nor_saved_again():
    journal = DeletionJournal(FIRST, [], 0)
    for number in 1, 2:
        journal.note(Deletion(id=number, keys=PLACES, stamp=number, has_successor=True))
        assert bool(journal.take_unsaved(KEPT_MS).value_marks) == (number == 1)
    assert not journal.answer(rumor_of(SECOND), journal.question()).value_marks
