"""The records by which a lane and its cipher threads encrypt and decrypt blocks without the GIL."""

from __future__ import annotations

from enum import IntEnum, auto

from kvlane.native.rawmem import int_record, record_accessor

TASK_BLOCKS, TASK_BYTES = 16, 1 << 20
"""A task has so much, which stays in the processor's cache, or one longer block."""
WORKSPACE_BYTES = 8 << 20
"""Longer blocks pass the offload server, whose Python they outweigh."""
HEAD_BYTES, TAG_BYTES = 76, 16
"""The bytes before and behind the body of a frame that is only encrypted."""
PLAIN_LENGTH_AT = 16


class TaskState(IntEnum):
    """The states of a task. Threads own it from QUEUED until DONE, and the lane otherwise."""

    FREE = 0
    TO_FETCH = auto()  # A STORE's READs wait for room in the send queue.
    FETCHING = auto()
    QUEUED = auto()
    CHECKING = auto()  # A thread looks at the tenant's key file, and at nothing of the session.
    RUNNING = auto()
    DONE = auto()
    SENDING = auto()  # A RETRIEVE's WRITEs are posted.


class CipherCall(IntEnum):
    """The requests of a lane's loop to ``_cipher_kernels``."""

    TAKE = 0
    END_TRANSFERS = auto()
    ATTEND = auto()


CIPHERS = int_record(
    "call",  # address of ``_cipher_kernels.CALL``
    "gate",  # address of the lock that guards the queue, and the tasks that threads own
    "queue",  # ring of tasks
    "queue_head",
    "queue_tail",
    "work_fd",  # an eventfd that counts the queue
    "wake_fd",  # of the lane
    "tasks",  # address of the TASK table
    "task_count",
    "busy_tasks",
    "lkey",  # of the workspaces
    "longest_bytes",  # of a block
    "has_waiting",  # 1 = some connection may have commands in its ring
    "last_index",  # the connection and the tenant that had the last task
    "last_tenant",
    "decoded_blocks",
    "encoded_blocks",
    "plain_bytes",
    "encoded_bytes",
)
"""One lane's tasks."""

TASK = int_record(
    "state",  # TaskState
    "workspace",  # address of WORKSPACE_BYTES
    "blocks",  # address of TASK_BLOCKS TASK_BLOCK
    "block_count",
    "connection",
    "row",
    "keyring",  # as the connection's
    "sealing",  # the same for a STORE; 0 for a RETRIEVE
    "compares",  # 1 = the host has sent checksums
    "is_cancelled",
    "has_failed",  # 1 = the offload server must do the command again, and finds the cause
    "spent_ns",
)
"""Some blocks of one command, which pass through one workspace."""

TASK_BLOCK = int_record(
    "position",  # in the command
    "key",  # address
    "frame",  # address in the block's slot
    "plain",  # address in the workspace
    "length",  # of the plain block
    "checksum",  # from the host for a STORE; then of the thread's output, or MISMATCH
)
MISMATCH = -1

ciphers_at = record_accessor(CIPHERS)
task_at = record_accessor(TASK)
task_block_at = record_accessor(TASK_BLOCK)
