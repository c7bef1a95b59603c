"""The loop of a cipher thread."""

from __future__ import annotations

from dpu_agent.base._ticket_kernels import enter, leave
from dpu_agent.data.cipher._task_queue_kernels import state_address
from dpu_agent.data.cipher.cipher_state import (
    Ciphers,
    Task,
    TaskKind,
    TaskState,
    ciphers_at,
    task_at,
)
from dpu_agent.data.cipher.key_state import key_at, keyring_at
from dpu_agent.offload._frame_kernels import open_frames, seal_frames, shrink_blocks
from dpu_agent.offload._gcm_kernels import forget_key
from dpu_agent.offload._job_kernels import run_job
from dpu_agent.offload._keyring_kernels import erase_key, look_at_file
from dpu_agent.offload.thread_state import PATH_BYTES, Thread, thread_at
from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native._clock_kernels import monotonic_ns
from kvlane.kernels.native._eventfd_kernels import ring, silence
from kvlane.kernels.native.atomics import load_acquire, store_release
from kvlane.kernels.native.rawmem import copy, words_at
from kvlane.kernels.native.records import NULL, Address


@kernel
def _take(thread: Thread, ciphers: Ciphers) -> int:
    """Take the oldest queued task with the name of its key file; -1 if there is none."""
    index = -1
    enter(ciphers.gate)
    check(0 <= ciphers.queue_tail - ciphers.queue_head <= ciphers.task_count)
    if ciphers.queue_head < ciphers.queue_tail:
        index = words_at(ciphers.queue, ciphers.task_count)[ciphers.queue_head % ciphers.task_count]
        ciphers.queue_head += 1
        check(0 <= index < ciphers.task_count)
        task = task_at(ciphers.tasks, index)
        check(task.state == TaskState.QUEUED.value)
        task.state = TaskState.TAKEN.value
        if task.keyring != NULL and not task.is_cancelled:
            copy(thread.path, keyring_at(task.keyring, 0).path, PATH_BYTES)
    leave(ciphers.gate)
    return int(index)


@kernel
def _claim(ciphers: Ciphers, task: Task) -> bool:
    """Keep the session's memory until the task is done; return False if the session has ended."""
    enter(ciphers.gate)
    check(task.state == TaskState.TAKEN.value)
    is_wanted = task.is_cancelled == 0
    if is_wanted:
        task.state = TaskState.RUNNING.value
    leave(ciphers.gate)
    return bool(is_wanted)


@kernel
def _run(thread: Thread, ciphers: Ciphers, task: Task) -> bool:
    """Run a task. The end of a session waits for a claim, so whatever is slow has none."""
    check(thread.init == NULL and thread.keyed_step == 0)  # no key of the last task is left
    check(key_at(thread.key, 0).secret_bytes == 0)
    if task.is_cancelled:
        return False
    if task.task_kind == TaskKind.JOB.value:
        return run_job(thread, ciphers, task)
    if task.task_kind == TaskKind.SHRINK.value:
        return shrink_blocks(thread, task)
    if (task.keyring != NULL and not look_at_file(thread)) or not _claim(ciphers, task):
        return False
    if task.task_kind == TaskKind.SEAL.value:
        return seal_frames(thread, task)
    return open_frames(thread, task)


@kernel
def run_tasks(address: Address[Thread]) -> None:
    """Run a lane's tasks as the thread at this address, until it is told to stop."""
    thread = thread_at(address, 0)
    ciphers = ciphers_at(thread.ciphers, 0)
    while load_acquire(address) == 0:
        silence(ciphers.work_fd, thread.scratch)  # a semaphore, so this waits for a task
        index = _take(thread, ciphers)
        if index < 0:
            continue
        task, begun_at = task_at(ciphers.tasks, index), monotonic_ns(thread.scratch)
        task.has_failed = not _run(thread, ciphers, task)
        forget_key(thread)  # the thread keeps no key that may be destroyed
        erase_key(thread)
        task.spent_ns += monotonic_ns(thread.scratch) - begun_at
        check(task.state in (TaskState.TAKEN.value, TaskState.RUNNING.value))
        store_release(state_address(ciphers, index), TaskState.DONE.value)
        ring(ciphers.wake_fd, thread.scratch)
