"""The states of a command in the agent, and what each input does in each state.

A state and an input select a rule: the next state and the actions to run. The last action may
return the next input. A state ignores the inputs that it does not list. The compiled loop runs
these rules from ``TABLE``, in ``_command_kernels.advance``.
"""

from __future__ import annotations

from collections.abc import Mapping
from enum import IntEnum, auto

import numpy as np
from numpy.typing import NDArray


class CommandState(IntEnum):
    """The state of one row in a session's command table."""

    FREE = 0  # The row holds no command.
    CHECKING = auto()  # The agent decides how to execute the command.
    RESERVING = auto()  # A STORE reserves slots.
    READING = auto()  # RDMA READs fetch the last blocks of a STORE.
    READING_AND_WAITING = auto()  # READs run, and other keys have found no room.
    PUBLISHING = auto()  # A STORE publishes its last blocks.
    PINNING = auto()  # A RETRIEVE pins the blocks that the top tier has.
    WRITING = auto()  # RDMA WRITEs send the last blocks of a RETRIEVE.
    WRITING_AND_WAITING = auto()  # WRITEs run, and other blocks are being promoted.
    WRITING_PROMOTED = auto()  # WRITEs run, and the promotion has ended.
    WRITING_AND_WANTING = auto()  # WRITEs run, and wants fetch other blocks.
    UNPINNING = auto()  # A RETRIEVE has sent its blocks, or those of one piece.
    DELETING = auto()  # A DELETE removes blocks from the top tier.
    OFFLOADING = auto()  # Cipher threads or the offload server run a job.
    AWAITING_QUOTA = auto()  # The command waits, unexecuted, for its tenant's quotas.
    AWAITING_CLUSTER = auto()  # The command waits, unexecuted, for a search of the cluster.
    AWAITING_WANT = auto()  # A RETRIEVE waits for the next blocks of its wants.
    AWAITING_SEARCH = auto()  # A RETRIEVE waits for a search, since its wants have not sufficed.
    AWAITING_SLOTS = auto()  # A STORE waits in the room queue, and holds no room.
    AWAITING_WRITER = auto()  # A persistent STORE waits for another writer, and holds no slot.
    AWAITING_PERSISTENCE = auto()  # A persistent STORE waits until its blocks are in files.
    AWAITING_COPIES = auto()  # A persistent STORE waits until enough nodes have synced it.
    AWAITING_PROMOTION = auto()  # A RETRIEVE waits for blocks from lower tiers.
    AWAITING_DELETION = auto()  # A DELETE waits until the lower tiers have removed its blocks.
    AWAITING_PURGE = auto()  # A STORE waits, unexecuted, while frames of destroyed keys go.
    AWAITING_EXPIRY = auto()  # The command waits, unexecuted, while its expired blocks go.
    RESPONDING = auto()  # The response is queued or posted, and not yet delivered.


class CommandInput(IntEnum):
    """An event that reaches a command."""

    ARRIVED = auto()  # The NIC has received a capsule.
    MOVED = auto()  # All READs or WRITEs have completed, or none was needed.
    DELIVERED = auto()  # The SEND of the response has completed.
    TIERS_DONE = auto()  # The lower tiers have done what the command asked for.
    TIERS_FAILED = auto()  # The lower tiers have failed, or the wait has timed out.
    CLUSTER_DONE = auto()  # The search of the cluster has ended.
    HOLDER_FOUND = auto()  # The homes have named the holders from which to want the missing keys.
    WANT_NEWS = auto()  # A want may have brought blocks, ended or become overdue.
    WRITER_ENDED = auto()  # The other writer has published or failed, or the wait has timed out.
    ADMITTED = auto()  # The tenant's quotas let the command start.
    OVER_QUOTA = auto()  # The wait for a quota cannot help, or has lasted too long.
    INVALID = auto()  # The capsule is malformed or denied, names another session or has no credit.
    HEARTBEAT = auto()  # The command only asks for a sign of life, which needs no permission.
    NEEDS_QUOTA = auto()  # The command moves payload, and its tenant has quotas.
    EXPIRED = auto()  # The tiers have expired blocks under the command's keys.
    NEEDS_CLUSTER = auto()  # Other nodes may change the answer.
    WANTED = auto()  # The keys that are missing are to come by wants.
    CONTESTED = auto()  # Another writer has taken some keys, and has not published them.
    PARTLY_PINNED = auto()  # Some blocks are pinned, and others are still missing.
    ALL_HERE = auto()  # The tiers have all keys that are still awaited.
    STORE = auto()  # The command is a STORE.
    RETRIEVE = auto()  # The command is a RETRIEVE.
    LOOKUP = auto()  # The command is a MATCH or an EXIST.
    DELETE = auto()  # The command is a DELETE.
    OFFLOAD = auto()  # The command is an OFFLOAD.
    NEEDS_TIERS = auto()  # The last action left work for the lower tiers.
    COMPLETE = auto()  # The last action left no work for the lower tiers.


class CommandAction(IntEnum):
    """One step of a rule."""

    CHECK = auto()  # Parse and isolate keys. Returns INVALID, HEARTBEAT, NEEDS_QUOTA or as START.
    ASK_QUOTA = auto()  # Queue the command for its tenant's quotas.
    START = auto()  # Count the command. Returns what it must wait for, or the kind of command.
    REFUSE = auto()  # Set the status OVER_QUOTA.
    DISPATCH = auto()  # Returns the kind of command: STORE, RETRIEVE, LOOKUP or DELETE.
    ASK_CLUSTER = auto()  # Hand the keys to the lookup thread, or to the cluster.
    ASK_EXPIRY = auto()  # Hand the keys to the tier thread, which deletes the expired blocks.
    ASK_COPIES = auto()  # Hand the stored keys to the cluster, for the SSD and the replicas.
    ASK_TIERS = auto()  # Hand the awaited keys to the lane's waiters, or the tier thread.
    RESERVE = auto()  # Check regions and reserve slots. Returns COMPLETE or NEEDS_TIERS.
    ASK_ROOM = auto()  # Join the room queue.
    RESERVE_FREED = auto()  # Reserve, and leave the room queue. Returns COMPLETE or NEEDS_TIERS.
    RESERVE_LAST = auto()  # Reserve, and leave the room queue; keys without room are NO_SPACE.
    AWAIT_WRITER = auto()  # Have the loop watch the first contested key.
    TAKE_OVER = auto()  # Reserve contested keys without a block. Returns COMPLETE or NEEDS_TIERS.
    PIN = auto()  # Check regions and pin blocks. Returns COMPLETE or NEEDS_TIERS.
    PIN_PROMOTED = auto()  # Pin the awaited blocks that have come. Returns COMPLETE or NEEDS_TIERS.
    TAKE_REFUSALS = auto()  # End the awaited keys that were unreadable, or found no room in time.
    NEXT_PIECE = auto()  # Await the keys that were put off. Returns COMPLETE or NEEDS_CLUSTER.
    AWAIT_ALL = auto()  # Check regions, and mark each key with a valid range as awaited.
    WANT_MISSING = auto()  # Make wants to the nearest holders; a key without one is NOT_FOUND.
    PIN_ARRIVED = auto()  # Pin the blocks that have come, and want more. Returns the progress.
    PIN_SEARCHED = auto()  # Pin the awaited blocks as PIN does. Returns COMPLETE or NEEDS_TIERS.
    CHECK_REGIONS = auto()  # Mark the buffers of a job that lie in no region.
    MOVE = auto()  # Queue READs or WRITEs, cipher tasks or offload work. May return MOVED.
    PUBLISH = auto()  # Compare checksums if the host asked, and publish the blocks.
    UNPIN = auto()  # Unpin the blocks; a block whose slot was reused is ABORTED.
    PERSIST = auto()  # Returns COMPLETE, or a wait: CONTESTED, NEEDS_TIERS or NEEDS_CLUSTER.
    MARK_VOLATILE = auto()  # In a persistent STORE, mark keys with no such copy NOT_PERSISTENT.
    MARK_UNCOPIED = auto()  # Mark the keys that too few nodes have synced NOT_PERSISTENT.
    LOOK_UP = auto()  # Find the keys in all tiers, and add the cluster's answer.
    DELETE = auto()  # Delete from the top tier. Returns COMPLETE or NEEDS_TIERS.
    MARK_DELETED = auto()  # Mark the keys that the lower tiers have removed as OK.
    MARK_ABORTED = auto()  # Mark all keys ABORTED: their blocks may return after a crash.
    ABORT_ALL = auto()  # Mark all keys of a STORE as ABORTED.
    RESPOND = auto()  # Settle the quota, report, queue the response, and return the buffer.
    RELEASE = auto()  # Put the row on the free stack.


NOTHING = 0
"""Stands for no input and for no action."""
MAX_ACTIONS = 3
_S, _I, _A = CommandState, CommandInput, CommandAction

RULES: Mapping[CommandState, Mapping[CommandInput, tuple[CommandState, list[CommandAction]]]] = {
    _S.FREE: {_I.ARRIVED: (_S.CHECKING, [_A.CHECK])},
    _S.CHECKING: {
        _I.INVALID: (_S.RESPONDING, [_A.RESPOND]),
        _I.HEARTBEAT: (_S.RESPONDING, [_A.RESPOND]),
        _I.NEEDS_QUOTA: (_S.AWAITING_QUOTA, [_A.ASK_QUOTA]),
        _I.EXPIRED: (_S.AWAITING_EXPIRY, [_A.ASK_EXPIRY]),
        _I.NEEDS_CLUSTER: (_S.AWAITING_CLUSTER, [_A.ASK_CLUSTER]),
        _I.NEEDS_TIERS: (_S.AWAITING_PURGE, [_A.ASK_TIERS]),
        _I.WANTED: (_S.PINNING, [_A.AWAIT_ALL, _A.WANT_MISSING, _A.PIN_ARRIVED]),
        _I.STORE: (_S.RESERVING, [_A.RESERVE]),
        _I.RETRIEVE: (_S.PINNING, [_A.PIN]),
        _I.LOOKUP: (_S.RESPONDING, [_A.LOOK_UP, _A.RESPOND]),
        _I.DELETE: (_S.DELETING, [_A.DELETE]),
        _I.OFFLOAD: (_S.OFFLOADING, [_A.CHECK_REGIONS, _A.MOVE]),
    },
    _S.OFFLOADING: {_I.MOVED: (_S.RESPONDING, [_A.RESPOND])},
    _S.AWAITING_QUOTA: {
        _I.ADMITTED: (_S.CHECKING, [_A.START]),
        _I.OVER_QUOTA: (_S.RESPONDING, [_A.REFUSE, _A.RESPOND]),
    },
    _S.AWAITING_EXPIRY: {_I.TIERS_DONE: (_S.CHECKING, [_A.START])},
    _S.AWAITING_PURGE: {
        _I.TIERS_DONE: (_S.CHECKING, [_A.DISPATCH]),
        _I.TIERS_FAILED: (_S.RESPONDING, [_A.ABORT_ALL, _A.RESPOND]),
    },
    _S.AWAITING_CLUSTER: {
        _I.CLUSTER_DONE: (_S.CHECKING, [_A.DISPATCH]),
        _I.HOLDER_FOUND: (_S.PINNING, [_A.AWAIT_ALL, _A.WANT_MISSING, _A.PIN_ARRIVED]),
    },
    _S.RESERVING: {
        _I.COMPLETE: (_S.READING, [_A.MOVE]),
        _I.NEEDS_TIERS: (_S.READING_AND_WAITING, [_A.MOVE]),
    },
    _S.READING: {_I.MOVED: (_S.PUBLISHING, [_A.PUBLISH, _A.PERSIST])},
    _S.READING_AND_WAITING: {_I.MOVED: (_S.AWAITING_SLOTS, [_A.PUBLISH, _A.ASK_ROOM])},
    _S.AWAITING_SLOTS: {
        _I.TIERS_DONE: (_S.RESERVING, [_A.RESERVE_FREED]),
        _I.TIERS_FAILED: (_S.READING, [_A.RESERVE_LAST, _A.MOVE]),
    },
    _S.PUBLISHING: {
        _I.COMPLETE: (_S.RESPONDING, [_A.MARK_VOLATILE, _A.RESPOND]),
        _I.NEEDS_TIERS: (_S.AWAITING_PERSISTENCE, [_A.ASK_TIERS]),
        _I.NEEDS_CLUSTER: (_S.AWAITING_COPIES, [_A.ASK_COPIES]),
        _I.CONTESTED: (_S.AWAITING_WRITER, [_A.AWAIT_WRITER]),
    },
    _S.AWAITING_WRITER: {_I.WRITER_ENDED: (_S.RESERVING, [_A.TAKE_OVER])},
    _S.AWAITING_COPIES: {_I.CLUSTER_DONE: (_S.RESPONDING, [_A.MARK_UNCOPIED, _A.RESPOND])},
    _S.AWAITING_PERSISTENCE: {
        _I.TIERS_DONE: (_S.RESPONDING, [_A.MARK_VOLATILE, _A.RESPOND]),
        _I.TIERS_FAILED: (_S.RESPONDING, [_A.MARK_VOLATILE, _A.RESPOND]),
    },
    _S.PINNING: {
        _I.COMPLETE: (_S.WRITING, [_A.MOVE]),
        _I.NEEDS_TIERS: (_S.WRITING_AND_WAITING, [_A.ASK_TIERS, _A.MOVE]),
        _I.PARTLY_PINNED: (_S.WRITING_AND_WANTING, [_A.MOVE]),
        _I.WANTED: (_S.AWAITING_WANT, []),
        _I.ALL_HERE: (_S.PINNING, [_A.PIN_SEARCHED]),
        _I.NEEDS_CLUSTER: (_S.AWAITING_SEARCH, [_A.ASK_CLUSTER]),
    },
    _S.WRITING_AND_WANTING: {_I.MOVED: (_S.PINNING, [_A.UNPIN, _A.PIN_ARRIVED])},
    _S.AWAITING_WANT: {_I.WANT_NEWS: (_S.PINNING, [_A.PIN_ARRIVED])},
    _S.AWAITING_SEARCH: {
        _I.CLUSTER_DONE: (_S.PINNING, [_A.PIN_SEARCHED]),
        _I.HOLDER_FOUND: (_S.PINNING, [_A.PIN_SEARCHED]),  # a RETRIEVE looks its holders up once
    },
    _S.WRITING: {_I.MOVED: (_S.UNPINNING, [_A.UNPIN, _A.NEXT_PIECE])},
    _S.UNPINNING: {
        _I.COMPLETE: (_S.RESPONDING, [_A.RESPOND]),
        _I.NEEDS_CLUSTER: (_S.AWAITING_SEARCH, [_A.ASK_CLUSTER]),
    },
    _S.WRITING_AND_WAITING: {
        _I.MOVED: (_S.AWAITING_PROMOTION, [_A.UNPIN]),
        _I.TIERS_DONE: (_S.WRITING_PROMOTED, [_A.TAKE_REFUSALS]),
        _I.TIERS_FAILED: (_S.WRITING_PROMOTED, [_A.TAKE_REFUSALS]),
    },
    _S.WRITING_PROMOTED: {_I.MOVED: (_S.PINNING, [_A.UNPIN, _A.PIN_PROMOTED])},
    _S.AWAITING_PROMOTION: {
        _I.TIERS_DONE: (_S.PINNING, [_A.TAKE_REFUSALS, _A.PIN_PROMOTED]),
        _I.TIERS_FAILED: (_S.PINNING, [_A.TAKE_REFUSALS, _A.PIN_PROMOTED]),
    },
    _S.DELETING: {
        _I.COMPLETE: (_S.RESPONDING, [_A.RESPOND]),
        _I.NEEDS_TIERS: (_S.AWAITING_DELETION, [_A.ASK_TIERS]),
    },
    _S.AWAITING_DELETION: {
        _I.TIERS_DONE: (_S.RESPONDING, [_A.MARK_DELETED, _A.RESPOND]),
        _I.TIERS_FAILED: (_S.RESPONDING, [_A.MARK_ABORTED, _A.RESPOND]),
    },
    _S.RESPONDING: {_I.DELIVERED: (_S.FREE, [_A.RELEASE])},
}
"""State -> input -> the next state and the actions."""


def _as_array() -> NDArray[np.int8]:
    table = np.full((len(_S), max(_I) + 1, 1 + MAX_ACTIONS), NOTHING, np.int8)
    for state, rules in RULES.items():
        table[state, :, 0] = state
        for event, (after, actions) in rules.items():
            table[state, event, : 1 + len(actions)] = [after, *actions]
    return table


def _accepting(*inputs: CommandInput) -> NDArray[np.int64]:
    """Return 1 for each state that has a rule for one of the inputs, else 0."""
    return np.array([any(each in RULES[state] for each in inputs) for state in _S], np.int64)


TABLE = _as_array()
"""``RULES`` for kernels: ``TABLE[state, input]`` is the next state, followed by the actions."""
IS_MOVING = _accepting(_I.MOVED)
IS_WAITING = _accepting(_I.TIERS_DONE, _I.CLUSTER_DONE)
IS_RUNNING = _accepting(_I.MOVED, _I.TIERS_DONE, _I.WANT_NEWS, _I.WRITER_ENDED)
"""1 for each state in which a command has checked its regions and may still use them."""
IS_RUNNING[_S.AWAITING_SEARCH], IS_RUNNING[_S.AWAITING_EXPIRY] = 1, 0
IS_IN_FLIGHT = IS_RUNNING | IS_WAITING | _accepting(_I.ADMITTED)
