"""The records by which a lane and its cipher threads run lossless steps without the GIL."""

from __future__ import annotations

from enum import IntEnum, auto

import numpy as np

from kvlane.codecs.steps import KEY_BYTES, NONCE_BYTES
from kvlane.kernels.native.rawmem import int_record, record_accessor
from kvlane.limits import MAX_AAD_BYTES, MAX_STEPS

TASK_BLOCKS, TASK_BYTES = 16, 1 << 20
"""A task has so much, which stays in the processor's cache, or one longer block."""
WORKSPACE_BYTES = 10 << 20
"""A task's blocks come first. The rest takes the results between two steps."""
LONGEST_BYTES = 8 << 20
"""Longer blocks and pairs of a job pass the offload server, whose Python they outweigh."""
LONGEST_COMPRESSED_BYTES = 4 << 20
"""The same for a block with compression, which needs room for both of its forms."""
LINE_BYTES = 64


class TaskState(IntEnum):
    """The states of a task. Threads own it from QUEUED until DONE, and the lane otherwise."""

    FREE = 0
    TO_FETCH = auto()  # The READs of a STORE or a job wait for room in the send queue.
    FETCHING = auto()
    QUEUED = auto()
    TAKEN = auto()  # A thread has the task, and touches nothing of the session.
    RUNNING = auto()  # It uses the session's slots, capsule or keys.
    DONE = auto()
    SENDING = auto()  # The WRITEs of a RETRIEVE or a job are posted.


class TaskKind(IntEnum):
    """The work of a thread on a task."""

    OPEN = 0  # Decode frames from their slots into the workspace.
    SHRINK = auto()  # Compress blocks within the workspace. The lane then trims their slots.
    SEAL = auto()  # Make frames in the slots from the bodies in the workspace.
    JOB = auto()  # Run a host's steps within the workspace.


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
    "borrower",  # address of the tasks' BORROWER, whose units are workspaces
    "lacks_workspace",  # 1 = its request waits
    "workspaces",  # address of the first one
    "lkey",  # of the workspaces
    "longest_bytes",  # of a block
    "algorithms",  # one bit for each number of an algorithm that the threads have
    "offered",  # for jobs: bit 2n for the algorithm with the number n, and the next for its undoing
    "buffer_bytes",  # the limit of a job's buffers and of the results between its steps
    "has_waiting",  # 1 = some connection may have commands in its ring
    "last_index",  # the connection and the tenant that had the last task
    "last_tenant",
    "decoded_blocks",
    "encoded_blocks",
    "plain_bytes",
    "encoded_bytes",
    "buffers",
)
"""One lane's tasks."""

TASK = int_record(
    "state",  # TaskState
    "task_kind",  # TaskKind
    "workspace",  # address of WORKSPACE_BYTES, which the task has unless it is FREE
    "between",  # address of the part that its blocks leave
    "blocks",  # address of TASK_BLOCKS TASK_BLOCK
    "block_count",
    "steps",  # address of STEPS_BYTES with a copy of a job's steps
    "steps_bytes",  # in use
    "connection",
    "row",
    "keyring",  # as the connection's; 0 = this work needs no stored key
    "compares",  # 1 = the host has sent checksums that are not compared yet
    "is_cancelled",
    "has_failed",  # 1 = the offload server must do the command again, and finds the cause
    "spent_ns",
)
"""Some blocks of one command, which pass through one workspace."""

TASK_BLOCK = int_record(
    "position",  # in the command; for a job that of the target, which follows its source
    "key",  # address
    "frame",  # address in the block's slot
    "recipe",  # of that frame
    "body_bytes",  # in that frame
    "plain",  # address in the workspace
    "length",  # of the plain block, or of a job's source
    "output",  # address of the bytes that go to the host
    "output_bytes",  # for a job first the room there; below 0 = its steps have failed
    "checksum",  # of the thread's input; then of its output, or MISMATCH
)
MISMATCH = -1

STEP = np.dtype(
    [
        *((name, "u1") for name in ("algorithm", "way", "level", "element_type")),
        *((name, "<u4") for name in ("group", "channels")),
        *((name, "u1") for name in ("key_bytes", "nonce_bytes")),
        ("aad_bytes", "<u2"),
    ]
)
"""One step as ``pack_steps`` writes it. Its key, its nonce and its aad follow."""
STEP_BYTES = STEP.itemsize
STEPS_BYTES = 1 + MAX_STEPS * (STEP_BYTES + max(KEY_BYTES.values()) + NONCE_BYTES + MAX_AAD_BYTES)

ciphers_at = record_accessor(CIPHERS)
task_at = record_accessor(TASK)
task_block_at = record_accessor(TASK_BLOCK)
step_at = record_accessor(STEP)
