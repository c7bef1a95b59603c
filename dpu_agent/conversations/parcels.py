"""A conversation on its way between members, its copies, and the rule for two sides of one.

The functions run in the ledger's thread.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Sequence
from hashlib import blake2b

from dpu_agent.conversations.ancestry import (
    continues,
    follows,
    has_commits_of,
    has_ended,
    note_parting,
    number_of,
    stamp_of,
    standing_of,
    supersedes,
    without_failed,
)
from dpu_agent.conversations.leases import set_leases, unseen_leases
from dpu_agent.conversations.ledger import Ledger
from dpu_agent.conversations.tree import StoredBlock, root_of
from kvlane.cluster.v1.conversation_calls_pb2 import ConversationParcel
from kvlane.control.conversations import blocks_message, blocks_of, conversation_id
from kvlane.control.v1.conversations_pb2 import ConversationRecord
from kvlane.limits import MAX_CONVERSATION_NAME_CHARS

_KEPT_KEEPERS = 64
_KEPT_ARRIVALS = 8


def pack(ledger: Ledger, record: ConversationRecord) -> ConversationParcel:
    """Return a conversation with the nodes of all its versions."""
    nodes = ledger.tree.nodes(record.tips)
    numbers = {node: number for number, node in enumerate(nodes, 1)}
    parcel = _parcel_of(record, [block for _, block in nodes.values()])
    parcel.parents[:] = [numbers.get(parent, 0) for parent, _ in nodes.values()]
    parcel.record.tips[:] = [numbers.get(tip, 0) for tip in record.tips]
    return parcel


def pack_newest(ledger: Ledger, record: ConversationRecord) -> ConversationParcel:
    """Return the last of several versions, for a member whose copy has the others."""
    shared, blocks = ledger.tree.beyond(record.tips[-1], record.tips[-2])
    parcel = _parcel_of(record, blocks)
    parcel.shared_blocks = shared
    return parcel


def _parcel_of(record: ConversationRecord, blocks: Sequence[StoredBlock]) -> ConversationParcel:
    return ConversationParcel(
        record=record,
        blocks=blocks_message([block.listed for block in blocks]),
        stored_keys=[block.stored_key for block in blocks],
        stored_lengths=[block.stored_length for block in blocks],
    )


def blocks_in(parcel: ConversationParcel) -> list[StoredBlock]:
    """Return a parcel's blocks."""
    rows = zip(parcel.stored_keys, parcel.stored_lengths, blocks_of(parcel.blocks), strict=True)
    return [StoredBlock(key, length, *block) for key, length, block in rows]


def unpack(ledger: Ledger, parcel: ConversationParcel) -> bool:
    """Add a conversation in the place of its copy; return False if that has taken over."""
    record = _arrived(parcel.record)
    if ledger.catalogue.load(record.facts.id) is not None:
        return False
    ledger.require_room()
    _fork_diverged_copy(ledger, record)
    inherit_holds(ledger, record, ledger.catalogue.load(copy_id(record.facts.id)))
    with ledger.changing(record):
        _place(ledger, record, parcel)
        _remove_within(ledger, copy_id(record.facts.id))
    ledger.counts["taken_total"] += 1
    ledger.list_rivals()
    return True


def inherit_holds(
    ledger: Ledger, new: ConversationRecord, replaced: ConversationRecord | None
) -> None:
    """Give a record that is not saved yet the holds of the one that it replaces."""
    if leases := ledger.leases_with(new, replaced):
        set_leases(new, leases)


def _arrived(sent: ConversationRecord) -> ConversationRecord:
    record = ConversationRecord()
    record.CopyFrom(sent)
    record.moves += 1
    record.arrivals[:] = [*record.arrivals, stamp_of(record)][-_KEPT_ARRIVALS:]
    return record


def _place(ledger: Ledger, record: ConversationRecord, parcel: ConversationParcel) -> None:
    nodes = [root := root_of(record)]
    for parent, block in zip(parcel.parents, ledger.placeable(blocks_in(parcel)), strict=True):
        nodes.append(ledger.tree.extend(root, nodes[parent], [block]))
    record.tips[:] = [nodes[tip] for tip in record.tips]
    ledger.refer(record, record.tips, 1)


def _remove_within(ledger: Ledger, conversation: bytes) -> None:
    if (record := ledger.catalogue.load(conversation)) is not None:
        ledger.refer(record, record.tips, -1)
        ledger.catalogue.delete(conversation)


def copy_id(conversation: bytes) -> bytes:
    """Return the id under which a member keeps its copy of a conversation."""
    return blake2b(conversation, digest_size=len(conversation), person=b"copy").digest()


def takes_copy(ledger: Ledger, parcel: ConversationParcel) -> bool:
    """Return whether a parcel may replace the copy here, and that has the versions it omits."""
    sent, is_part = parcel.record, parcel.HasField("shared_blocks")
    if not ledger.admits(sent):
        return False
    if (kept := ledger.catalogue.load(copy_id(sent.facts.id))) is None or not ledger.admits(kept):
        return not is_part
    here = {(each.stamp, each.oldest_ms) for each in kept.facts.versions}  # erased ones differ
    if is_part and any((e.stamp, e.oldest_ms) not in here for e in sent.facts.versions[:-1]):
        return False
    return supersedes(sent, kept)


def keep_copy(ledger: Ledger, parcel: ConversationParcel) -> ConversationRecord | None:
    """Add or replace the copy of another member's conversation; return it, or None if refused."""
    if not takes_copy(ledger, parcel):
        return None
    record = ConversationRecord()
    record.CopyFrom(parcel.record)
    record.copy_of, record.facts.id = record.facts.id, copy_id(record.facts.id)
    kept = ledger.catalogue.load(record.facts.id)
    inherit_holds(ledger, record, kept)
    ledger.require_room()
    with ledger.changing(record):
        if kept is not None and parcel.HasField("shared_blocks"):
            tips = dict(zip((each.stamp for each in kept.facts.versions), kept.tips, strict=True))
            older = [tips[each.stamp] for each in record.facts.versions[:-1]]
            shared = ledger.tree.ancestor(older[-1], parcel.shared_blocks)
            blocks = ledger.placeable(blocks_in(parcel))
            record.tips[:] = *older, ledger.tree.extend(root_of(record), shared, blocks)
            ledger.refer(record, record.tips, 1)
        else:
            _place(ledger, record, parcel)
        _remove_within(ledger, record.facts.id)
    return record


def demote(ledger: Ledger, record: ConversationRecord) -> None:
    """Keep a conversation that has moved to another member as a copy."""
    _fork_diverged_copy(ledger, record)
    ledger.take_holds(record, ledger.catalogue.load(copy_id(record.facts.id)))
    conversation = record.copy_of = record.facts.id
    record.facts.id = copy_id(conversation)
    with ledger.changing(record):
        _remove_within(ledger, record.facts.id)
        ledger.catalogue.delete(conversation)
    ledger.list_rivals()


def promote(ledger: Ledger, conversation: bytes, is_restored: bool, now_ms: int) -> None:
    """Make a copy the conversation, unless that is here. It may run without the lock."""
    kept = ledger.catalogue.load(copy_id(conversation))
    if kept is None or not ledger.admits(kept) or ledger.catalogue.load(conversation) is not None:
        return
    record = _arrived(kept)
    record.copy_of, record.facts.id, record.facts.used_ms = b"", conversation, now_ms
    record.is_restored |= is_restored
    record.written += 1  # it is in use here, so the expiry of the side that it replaces spares it
    note_parting(record, now_ms)
    note_former_keepers(record, added=[record.sender])
    with ledger.changing(record):
        ledger.catalogue.delete(kept.facts.id)
    ledger.counts["taken_total"] += 1
    ledger.list_rivals()


def note_former_keepers(
    record: ConversationRecord, *, added: Iterable[int] = (), cleared: Container[int] = ()
) -> None:
    """Change the list of the members at which another side may begin, beside the keepers."""
    listed = dict.fromkeys([*record.former_keepers, *sorted(added)])
    record.former_keepers[:] = [each for each in listed if each not in cleared][-_KEPT_KEEPERS:]


def settle(
    ledger: Ledger,
    ours: ConversationRecord,
    theirs: ConversationRecord,
    is_head: Sequence[bool],
    is_first: bool,
    stays_as_copy: bool = False,
) -> bool:
    """Return whether our copy wins. If not, remove it, or rename it if it has commits of its own.

    Failed commits count for nothing, and the loser's are discarded. ``is_head`` says which of the
    two etcd names, and ``is_first`` breaks a tie. With ``stays_as_copy``, a side without commits
    of its own becomes a copy.
    """

    def rank(one: ConversationRecord, other: ConversationRecord, at: int) -> tuple[object, ...]:
        is_alive = ledger.admits(one) and not has_ended(other, one)
        has_all = follows(without_failed(one), without_failed(other))
        standing = standing_of(one)
        lineage = has_all, is_head[at], standing.may_be_acknowledged if has_all else standing
        return is_alive, *lineage, number_of(one), one.moves, stamp_of(one), is_first != at

    if rank(ours, theirs, 0) > rank(theirs, ours, 1):
        return True
    if ledger.admits(ours) and not continues(theirs, ours):
        ours = _discard_failed(ledger, ours, theirs)
    if continues(theirs, ours) and theirs.copy_of:
        if (copy := ledger.catalogue.load(theirs.facts.id)) is not None:
            ledger.take_holds(copy, ours)
    elif unseen_leases(theirs, ours):
        stays_as_copy = True  # until a repair has brought the winner these holds
    if stays_as_copy and continues(theirs, ours) and ledger.admits(ours):
        demote(ledger, ours)
    elif continues(theirs, ours) or not ledger.admits(ours):
        ledger.remove([ours])
    else:
        _rename_as_fork(ledger, ours)
    return False


def _discard_failed(
    ledger: Ledger, loser: ConversationRecord, winner: ConversationRecord
) -> ConversationRecord:
    """Take back a side's failed commits, if it has no others of its own."""
    if not continues(winner, former := without_failed(loser)):
        return loser
    with ledger.changing(former):
        ledger.refer(loser, loser.tips[len(former.tips) :], -1)
    return former


def retire_copy(ledger: Ledger, record: ConversationRecord) -> None:
    """Remove the copy beside a conversation that is here, or keep it as a fork."""
    _fork_diverged_copy(ledger, record)
    if (copy := ledger.catalogue.load(copy_id(record.facts.id))) is not None:
        ledger.take_holds(record, copy)
        ledger.remove([copy])


def _fork_diverged_copy(ledger: Ledger, record: ConversationRecord) -> None:
    copy = ledger.catalogue.load(copy_id(record.facts.id))
    if copy is not None and ledger.admits(copy) and not has_commits_of(record, copy):
        _rename_as_fork(ledger, copy)


def fork_of(record: ConversationRecord) -> tuple[bytes, str]:
    """Return the id and the name that a side gets if it loses."""
    mark = f"~fork-{stamp_of(record).hex()}"
    name = record.facts.name[: MAX_CONVERSATION_NAME_CHARS - len(mark)] + mark
    return conversation_id(record.facts.namespace, record.scope, name), name


def _rename_as_fork(ledger: Ledger, record: ConversationRecord) -> None:
    facts, (fork, name) = record.facts, fork_of(record)
    twin = ledger.catalogue.load(fork)  # it was made from the same version
    if twin is not None and not unseen_leases(twin, record):
        ledger.remove([record])
        return
    if twin is not None and (copy := ledger.catalogue.load(copy_id(fork))) is not None:
        ledger.take_holds(copy, record)
        ledger.remove([record])
        return
    former = facts.id
    facts.id = fork
    facts.name = name
    facts.is_rival = True
    record.copy_of = b""
    if not ledger.admits(record):  # this fork was dropped, or has expired
        facts.id = former
        ledger.remove([record])
        return
    if twin is not None:  # a repair takes the holds from this copy, with the twin's lock
        record.copy_of, facts.id = fork, copy_id(fork)
    with ledger.changing(record):
        ledger.catalogue.delete(former)
    ledger.list_rivals()


def replaces(record: ConversationRecord, copy: ConversationRecord) -> bool:
    """Return whether a record has all commits and all holds of a copy."""
    return supersedes(record, copy) and not unseen_leases(record, copy)
