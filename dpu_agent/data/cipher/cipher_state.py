"""The records by which a lane and its cipher threads run steps without the GIL."""

from __future__ import annotations

from enum import IntEnum, auto
from typing import Any

import numpy as np

from dpu_agent.base._ticket_kernels import Gate
from dpu_agent.data.cipher.key_state import Keyring
from dpu_agent.data.cipher.pool_state import Borrower
from kvlane.codecs.steps import KEY_BYTES, NONCE_BYTES
from kvlane.kernels.native.rawmem import accessor
from kvlane.kernels.native.records import Address, Function, dtype_of
from kvlane.limits import MAX_AAD_BYTES, MAX_STEPS

TASK_BLOCKS, TASK_BYTES = 16, 1 << 20
"""A task has so much, which stays in the processor's cache, or one longer block."""
WORKSPACE_BYTES = 10 << 20
"""A task's blocks come first. The rest takes the results between two steps."""
LONGEST_BYTES = 8 << 20
"""Longer blocks and pairs of a job pass the offload server, whose Python they outweigh."""
LONGEST_SHRUNK_BYTES = 4 << 20
"""The limit for a quantised or compressed block, which needs room for both of its forms."""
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


class Ciphers:
    """One lane's tasks."""

    call: Address[Function]  # ``_cipher_kernels.CALL``
    gate: Address[Gate]  # guards the queue, and the tasks that threads own
    queue: Address[int]  # ring of tasks
    queue_head: int
    queue_tail: int
    work_fd: int  # an eventfd that counts the queue
    wake_fd: int  # of the lane
    tasks: Address[Task]
    task_count: int
    busy_tasks: int
    borrower: Address[Borrower]  # its units are workspaces
    lacks_workspace: int  # 1 = its request waits
    workspaces: Address[bytes]  # the first one
    lkey: int  # of the workspaces
    longest_bytes: int  # of a block
    algorithms: int  # one bit for each number of an algorithm that the threads have
    offered: int  # for jobs: bit 2n for the algorithm number n, and the next for its undoing
    buffer_bytes: int  # the limit of a job's buffers and of the results between its steps
    has_waiting: int  # 1 = some connection may have commands in its ring
    last_index: int  # the connection and the tenant that had the last task
    last_tenant: Address[int]
    decoded_blocks: int
    encoded_blocks: int
    plain_bytes: int
    encoded_bytes: int
    buffers: int


class Task:
    """Some blocks of one command, which pass through one workspace."""

    state: int  # TaskState
    task_kind: int  # TaskKind
    workspace: Address[bytes]  # WORKSPACE_BYTES, which the task has unless it is FREE
    between: Address[bytes]  # the part that its blocks leave
    blocks: Address[TaskBlock]  # TASK_BLOCKS of them
    block_count: int
    steps: Address[bytes]  # STEPS_BYTES with a copy of a job's steps
    steps_bytes: int  # in use
    connection: int
    row: int
    keyring: Address[Keyring]  # as the connection's; NULL = this work needs no stored key
    compares: int  # 1 = the host has sent checksums that are not compared yet
    is_cancelled: int
    has_failed: int  # 1 = the offload server must do the command again, and finds the cause
    spent_ns: int


class TaskBlock:
    """One block of a task, or one pair of a job."""

    position: int  # in the command; for a job that of the target, which follows its source
    key: Address[int]
    frame: Address[Any]  # in the block's slot; a header of words, and then bytes
    recipe: int  # of that frame
    body_bytes: int  # in that frame
    plain: Address[bytes]  # in the workspace
    is_quantised: int  # 1 = a STORE's body has replaced the elements there
    length: int  # of the plain block, or of a job's source
    output: Address[bytes]  # the bytes that go to the host
    output_bytes: int  # for a job first the room there; below 0 = its steps have failed
    checksum: int  # of the thread's input; then of its output, or MISMATCH


class PackedStep:
    """The fields of ``STEP``."""

    algorithm: int
    way: int
    level: int
    element_type: int
    group: int
    channels: int
    key_bytes: int
    nonce_bytes: int
    aad_bytes: int


CIPHERS = dtype_of(Ciphers)
TASK = dtype_of(Task)
TASK_BLOCK = dtype_of(TaskBlock)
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

ciphers_at = accessor(Ciphers)
task_at = accessor(Task)
task_block_at = accessor(TaskBlock)
step_at = accessor(PackedStep, STEP)
