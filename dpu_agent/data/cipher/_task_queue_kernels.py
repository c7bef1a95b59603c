"""Pass commands to a lane's cipher tasks and those to its threads, and cancel a session's tasks."""

from __future__ import annotations

from dpu_agent.base._ticket_kernels import enter, leave
from dpu_agent.data._borrow_kernels import address_of
from dpu_agent.data.cipher.cipher_state import (
    TASK,
    TASK_BLOCKS,
    Ciphers,
    TaskState,
    ciphers_at,
    task_at,
)
from dpu_agent.data.state import Server, Serving, server_at
from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native._eventfd_kernels import ring
from kvlane.kernels.native._scheduling_kernels import yield_core
from kvlane.kernels.native.atomics import load_acquire
from kvlane.kernels.native.calls import call
from kvlane.kernels.native.rawmem import words_at
from kvlane.kernels.native.records import NULL, Address

_TASK_BYTES = TASK.itemsize
_ON_THE_NIC = (TaskState.TO_FETCH.value, TaskState.FETCHING.value, TaskState.SENDING.value)
assert (TASK.names or ())[0] == "state"


@kernel
def call_ciphers(serving: Serving, request: int, index: int, row: int) -> int:
    """Make a ``CipherCall`` in a lane that has cipher threads."""
    check(server_at(serving.server, 0).ciphers != NULL)
    function = ciphers_at(server_at(serving.server, 0).ciphers, 0).call
    return int(call(function, address_of(serving), request, index, row))


@kernel
def state_address(ciphers: Ciphers, index: int) -> Address[int]:
    check(0 <= index < ciphers.task_count)
    return Address(ciphers.tasks + index * _TASK_BYTES)


@kernel
def queue_task(server: Server, ciphers: Ciphers, index: int) -> None:
    """Give a task to the threads."""
    enter(ciphers.gate)
    check(0 <= index < ciphers.task_count)
    check(ciphers.queue_tail - ciphers.queue_head < ciphers.busy_tasks)
    task = task_at(ciphers.tasks, index)
    check(not TaskState.QUEUED.value <= task.state <= TaskState.RUNNING.value)  # the lane owns it
    check(0 < task.block_count <= TASK_BLOCKS and not task.has_failed and not task.is_cancelled)
    task.state = TaskState.QUEUED.value
    words_at(ciphers.queue, ciphers.task_count)[ciphers.queue_tail % ciphers.task_count] = index
    ciphers.queue_tail += 1
    leave(ciphers.gate)
    ring(ciphers.work_fd, server.clock)


@kernel
def cancel_tasks(ciphers: Ciphers, connection: int) -> None:
    """End the tasks of a session whose queue pair is closed. Its slots are then unused."""
    for index in range(ciphers.task_count):
        task = task_at(ciphers.tasks, index)
        if task.state == TaskState.FREE.value or task.connection != connection:
            continue
        enter(ciphers.gate)
        task.is_cancelled = 1
        if task.state in _ON_THE_NIC:
            task.state = TaskState.DONE.value
        leave(ciphers.gate)
        while load_acquire(state_address(ciphers, index)) == TaskState.RUNNING.value:
            yield_core()
