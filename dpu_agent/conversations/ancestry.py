"""The rules that tell whether one record of a conversation has all commits of another."""

from __future__ import annotations

from typing import NamedTuple

from kvlane.control.v1.conversations_pb2 import ConversationRecord, ConversationVersion

_OUTLINED_VERSIONS, _KEPT_PARTINGS = 16, 64


def stamp_of(record: ConversationRecord | None) -> bytes:
    """Return the stamp of the newest version; empty without one."""
    return record.facts.versions[-1].stamp if record and record.tips else b""


def number_of(record: ConversationRecord) -> int:
    """Return the number of the newest version; 0 without one."""
    return record.facts.versions[-1].number if record.tips else 0


class Standing(NamedTuple):
    """A side's acknowledged commits. Of two sides that have parted, the higher one wins."""

    number: int
    """That of the newest version which is known to be acknowledged."""
    may_be_acknowledged: bool
    """False if all later versions have failed, or are still being committed."""


def standing_of(record: ConversationRecord) -> Standing:
    """Return a record's standing."""
    newest = record.facts.versions[-1] if record.tips else ConversationVersion()
    is_open = newest.is_in_doubt or not newest.unacknowledged
    return Standing(newest.number - newest.unacknowledged, is_open)


def without_failed(record: ConversationRecord) -> ConversationRecord:
    """Return a record as it was before its failed commits. The ledger keeps that version."""
    number, may_be_acknowledged = standing_of(record)
    if may_be_acknowledged:
        return record
    former = ConversationRecord()
    count = sum(each.number <= number for each in record.facts.versions)
    former.CopyFrom(record)
    failed = {each.stamp for each in record.facts.versions[count:]}
    del former.tips[count:], former.facts.versions[count:], former.repeats[:]
    former.repeats.extend(each for each in record.repeats if each.number <= number)
    former.arrivals[:] = [each for each in record.arrivals if each not in failed]
    return former


def has_commits_of(one: ConversationRecord, other: ConversationRecord) -> bool:
    """Return whether a record has all commits of another that may have been acknowledged."""
    return supersedes(one, other) or supersedes(one, without_failed(other))


def outranks(one: ConversationRecord, other: ConversationRecord) -> bool:
    """Return whether a side has a commit that the other lacks, and may win against it."""
    return standing_of(one) >= standing_of(other) and not has_commits_of(other, one)


def has_ended(one: ConversationRecord, other: ConversationRecord) -> bool:
    """Return whether a record began after a drop of the other. A member may lack that drop yet."""
    return 0 < other.born < one.dropped


def note_parting(record: ConversationRecord, now_ms: int) -> None:
    """Note that another side may go on from the newest version too."""
    record.takeovers[now_ms] = number_of(record)
    if len(record.takeovers) > _KEPT_PARTINGS:
        del record.takeovers[min(record.takeovers)]


def supersedes(record: ConversationRecord, copy: ConversationRecord) -> bool:
    """Return whether a record has all commits of a copy, which may be older than its versions."""
    if follows(record, copy):
        return True
    if not record.tips or record.facts.created_ms != copy.facts.created_ms:
        return False
    kept = [each.number for each in record.facts.versions]  # a hold may leave gaps
    if number_of(copy) in kept or number_of(copy) > kept[-1]:
        return False
    # Two histories part at a takeover or restart that only one has seen, after all common ones.
    ours, theirs = set(record.takeovers.items()), set(copy.takeovers.items())
    common = max((number for _, number in ours & theirs), default=0)
    return not any(common <= number < number_of(copy) for _, number in ours ^ theirs)


def continues(one: ConversationRecord, other: ConversationRecord) -> bool:
    """Return whether a side has all commits of another.

    Two sides may also part without a takeover, by a broken move or a restore. So an old side
    counts as contained only if a copy has taken over at its very version.
    """
    is_taken_over = number_of(other) in one.takeovers.values()
    return follows(one, other) or (is_taken_over and supersedes(one, other))


def follows(one: ConversationRecord, other: ConversationRecord) -> bool:
    """Return whether a side has seen the other's newest version, a later try of it, or its drop."""
    if has_ended(one, other) or has_ended(other, one):
        return has_ended(one, other)
    if stamp_of(other) in {b"", *one.arrivals, *(each.stamp for each in one.facts.versions)}:
        return True
    tried = other.facts.versions[-1]
    tries = [each for each in one.repeats if each.commit_id == tried.commit_id != 0]
    return any(each.tokens >= tried.tokens for each in tries)


def outline_of(record: ConversationRecord) -> ConversationRecord:
    """Return as much of a record as ``supersedes`` needs, without its name."""
    outline = ConversationRecord(tips=record.tips[-1:], moves=record.moves)
    outline.takeovers.update(record.takeovers)
    outline.facts.created_ms = record.facts.created_ms
    for each in record.facts.versions[-_OUTLINED_VERSIONS:]:
        outline.facts.versions.add(number=each.number, stamp=each.stamp)
    return outline
