"""The lookups of a recording become whole requests, in the order of their times."""

import numpy as np

from kvlane.capsule import Opcode
from kvlane.control.v1.traffic_pb2 import RecordResponse
from kvlane_tools.replay.recorded import RecordedRequests

MATCH, EXIST, HINT = Opcode.MATCH, Opcode.EXIST, 0


def requests_of(*lookups):
    """Each lookup is its time in ms, session, opcode and ids."""
    recorded, taken = RecordedRequests(), []
    for time_ms, session, opcode, ids in lookups:
        fields = {"sessions": [session], "opcodes": [opcode], "block_tokens": [16]}
        fields |= {"key_counts": [len(ids)], "ids": np.array(ids, "<u8").tobytes()}
        recorded.add(RecordResponse(times_us=[1000 * time_ms], **fields))
        taken += recorded.take()
    taken += recorded.take(is_last=True)
    assert not recorded._pieces
    return [(each.time_us // 1000, each.ids) for each in taken]


def test_the_lookups_of_several_lanes_are_sorted():
    found = requests_of((9, 1, MATCH, [1]), (5, 2, EXIST, [2]), (9000, 1, MATCH, [1]))
    assert found == [(5, [2]), (9, [1]), (9000, [1])]


def test_a_hint_replaces_the_pieces_of_its_prompt():
    pieces = (1, 1, MATCH, [1, 2]), (2, 1, MATCH, [3, 4])
    hints = (3, 1, HINT, [5, 6, 7]), (3, 1, HINT, [1, 2, 3, 4, 5])
    assert requests_of(*pieces, *hints) == [(1, [1, 2, 3, 4, 5, 6, 7])]


def test_a_hint_joins_an_engines_lookup_with_the_prefix_that_its_gpu_has():
    lookups = (1, 1, MATCH, [3, 4]), (2, 1, MATCH, [1, 2]), (3, 1, HINT, [1, 2, 3, 4])
    assert requests_of(*lookups) == [(2, [1, 2, 3, 4])]


def test_a_hint_leaves_other_requests_and_sessions_alone():
    others = (1, 1, MATCH, [1]), (2, 2, MATCH, [1, 2]), (3, 1, MATCH, [1, 9])
    found = requests_of(
        (0, 1, MATCH, [1, 2]), *others, (4, 1, HINT, [1, 2, 3]), (5, 3, HINT, [1, 2])
    )
    assert found == [(0, [1, 2, 3]), (1, [1]), (2, [1, 2]), (3, [1, 9])]
