"""The rule by which a conversation's record may replace a copy."""

import pytest

from dpu_agent.conversations.parcels import continues, supersedes
from kvlane.control.v1.conversations_pb2 import ConversationRecord


def record(history, takeovers=None, created_ms=1):
    """A record with a commit for each letter, which keeps three versions."""
    versions = [{"number": n, "stamp": each.encode()} for n, each in enumerate(history, 1)][-3:]
    facts = {"versions": versions, "created_ms": created_ms}
    return ConversationRecord(facts=facts, tips=[1] * len(versions), takeovers=takeovers)


@pytest.mark.parametrize(
    ("original", "copy"),
    [
        (record("abc"), record("abc")),
        (record("abc"), record("", created_ms=2)),
        (record("abcdefg"), record("ab")),
        (record("abcdefg", {7: 2}), record("ab")),
        (record("abcdefg", {7: 1, 8: 5}), record("ab", {7: 1})),
    ],
)
def test_a_record_supersedes_a_copy_of_its_own_past(original, copy):
    assert supersedes(original, copy)


@pytest.mark.parametrize(
    ("original", "copy"),
    [
        (record("ab"), record("abc")),
        (record(""), record("a")),
        (record("abc"), record("ax")),
        (record("abcdefg", created_ms=2), record("x")),
        (record("abcdefg", {7: 1}), record("ax")),
        (record("abcdefg"), record("ax", {7: 1})),
        (record("abcdefg", {7: 1}), record("ax", {8: 1})),
    ],
)
def test_a_record_does_not_supersede_a_copy_with_other_commits(original, copy):
    assert not supersedes(original, copy)


@pytest.mark.parametrize(
    ("copy", "is_superseded"),
    [("a", True), ("abc", True), ("x", False), ("abcdx", False), ("abcdefgh", False)],
)
def test_a_gap_behind_a_held_version_makes_no_fork(copy, is_superseded):
    original = record("abcdefg")
    original.facts.versions.insert(0, record("a").facts.versions[0])
    original.tips.append(1)
    assert supersedes(original, record(copy)) == is_superseded


def test_an_old_side_is_contained_only_if_a_copy_took_over_from_it():
    assert continues(record("abcdefg", {7: 2}), record("ab"))
    assert not continues(record("abcdefg"), record("ax"))


@pytest.mark.parametrize(
    ("commit_id", "tokens", "is_contained"), [(5, 9, True), (5, 8, False), (6, 9, False)]
)
def test_a_repeated_commit_contains_its_earlier_try(commit_id, tokens, is_contained):
    lost = record("ax")
    lost.facts.versions[-1].commit_id = 5
    lost.facts.versions[-1].tokens = 9
    survivor = record("abcdefg", {7: 1})
    survivor.repeats.add(commit_id=commit_id, tokens=tokens)
    assert continues(survivor, lost) == is_contained
