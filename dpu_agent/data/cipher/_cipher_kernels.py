"""A lane's part in commands with steps: it cuts them into tasks for its cipher threads,
and moves the bytes between the host and the tasks' workspaces.

A host gets a task's bytes only after all their tags are verified. If anything fails, the offload
server does a STORE or RETRIEVE again, or the rest of a job. It alone decides what an error means.
"""

from __future__ import annotations

from dpu_agent.data import _capsule_kernels as capsules
from dpu_agent.data._active_kernels import active_session, active_sessions
from dpu_agent.data._borrow_kernels import serving_at
from dpu_agent.data._posting_kernels import WorkKind, note_posted, pack_work_id, post
from dpu_agent.data.cipher import _block_task_kernels as blocks
from dpu_agent.data.cipher import _job_task_kernels as jobs
from dpu_agent.data.cipher._pool_kernels import borrow, give_back
from dpu_agent.data.cipher._recipe_kernels import compression_of
from dpu_agent.data.cipher._task_queue_kernels import queue_task, state_address
from dpu_agent.data.cipher.cipher_state import (
    WORKSPACE_BYTES,
    CipherCall,
    Ciphers,
    Task,
    TaskKind,
    TaskState,
    ciphers_at,
    task_at,
    task_block_at,
)
from dpu_agent.data.cipher.pool_state import NO_UNIT, borrower_at
from dpu_agent.data.fairness._quota_kernels import charge_cipher
from dpu_agent.data.fairness.share_state import quota_at
from dpu_agent.data.state import (
    Command,
    Connection,
    Server,
    Serving,
    Trouble,
    command_at,
    connection_at,
    server_at,
)
from kvlane.capsule import Opcode
from kvlane.kernels.jit import CHECKS, as_int, check, kernel
from kvlane.kernels.native.atomics import load_acquire
from kvlane.kernels.native.calls import exported
from kvlane.kernels.native.rawmem import accessor, bytes_at, words_at
from kvlane.kernels.native.records import NULL, Address
from kvlane.transport.verbs.enums import SendFlags, WrOpcode
from kvlane.transport.verbs.records import SendWr

_SIGNALED = int(SendFlags.SIGNALED)
_send_wr_at = accessor(SendWr)


@kernel
def _take(serving: Serving, connection: Connection, command: Command) -> bool:
    """Queue a command for the cipher threads; return False if they cannot run it."""
    ciphers = ciphers_at(server_at(serving.server, 0).ciphers, 0)
    check(command.open_tasks == 0 and not command.wants_offload)
    if command.opcode == Opcode.OFFLOAD.value:
        suits = jobs.steps_bytes(ciphers, command) > 0 and jobs.seek_pair(ciphers, command, 1)
    else:
        suits = blocks.suits_threads(serving, ciphers, connection, command)
    if not suits:
        return False
    ring = words_at(connection.ciphering, connection.row_count)
    ring[connection.ciphering_tail % len(ring)] = command.row
    connection.ciphering_tail += 1
    check(connection.ciphering_tail - connection.ciphering_head <= connection.row_count)
    command.open_tasks, command.task_has_failed, ciphers.has_waiting = 1, 0, 1
    return True


@kernel
def _next_connection(serving: Serving, ciphers: Ciphers) -> int:
    """Return the session whose turn it is, or -1. A tenant lets another go first."""
    chosen, count = -1, serving.connection_count
    least_wait = 2 * count
    for position in range(active_sessions(serving)):
        connection = active_session(serving, position)
        check(connection.ciphering_head <= connection.ciphering_tail)
        is_sound = connection.in_use != 0 and connection.trouble == Trouble.NONE.value
        if is_sound and connection.ciphering_head < connection.ciphering_tail:
            wait = (connection.index - ciphers.last_index - 1) % count
            wait += count if connection.tenant == ciphers.last_tenant else 0
            if wait < least_wait:
                chosen, least_wait = connection.index, wait
    return int(chosen)


@kernel
def _begin(serving: Serving, ciphers: Ciphers, index: int) -> bool:
    """Fill a free task from the session whose turn it is; False without one or a workspace."""
    chosen = _next_connection(serving, ciphers)
    if chosen < 0:
        borrow(ciphers.borrower, 0)  # a session may have ended while it waited
        check(borrower_at(ciphers.borrower, 0).held_units == ciphers.busy_tasks)
        ciphers.has_waiting = ciphers.lacks_workspace = 0
        return False
    unit = borrow(ciphers.borrower, 1)
    ciphers.lacks_workspace = unit == NO_UNIT
    if unit == NO_UNIT:
        return False
    connection, task = connection_at(serving.connections, chosen), task_at(ciphers.tasks, index)
    check(task.state == TaskState.FREE.value and task.steps_bytes == 0)
    task.workspace = ciphers.workspaces + unit * WORKSPACE_BYTES
    ciphers.last_index, ciphers.last_tenant = chosen, connection.tenant
    ring = words_at(connection.ciphering, connection.row_count)
    command = command_at(connection.commands, ring[connection.ciphering_head % len(ring)])
    check(command.open_tasks > 0 and command.next_key < command.key_count)
    task.connection, task.row = chosen, command.row
    task.block_count = task.is_cancelled = task.spent_ns = 0
    task.keyring = NULL
    task.has_failed = command.task_has_failed
    ciphers.busy_tasks += 1
    check(borrower_at(ciphers.borrower, 0).held_units == ciphers.busy_tasks)  # one workspace each
    if command.opcode == Opcode.OFFLOAD.value:
        jobs.fill(ciphers, command, task)
    elif not task.has_failed:
        blocks.fill(serving, connection, command, task)
    if task.has_failed or command.next_key == command.key_count:
        connection.ciphering_head += 1  # the task takes over the ring's count in open_tasks
    else:
        command.open_tasks += 1
    if task.has_failed or task.task_kind != TaskKind.OPEN.value:
        task.state = TaskState.DONE.value if task.has_failed else TaskState.TO_FETCH.value
    else:
        queue_task(server_at(serving.server, 0), ciphers, index)
    return True


@kernel
def _write_requests(server: Server, connection: Connection, index: int, fetches: bool) -> int:
    """Write a task's READs or WRITEs, and return their number. A job's buffers may be empty."""
    ciphers, count = ciphers_at(server.ciphers, 0), 0
    task = task_at(ciphers.tasks, index)
    command = command_at(connection.commands, task.row)
    check(task.row < connection.row_count and command.open_tasks > 0)
    before = 1 if fetches and task.task_kind == TaskKind.JOB.value else 0
    for i in range(task.block_count):
        block, request = task_block_at(task.blocks, i), _send_wr_at(server.requests, count)
        nbytes = block.length if fetches else block.output_bytes
        if nbytes <= 0:
            continue
        descriptor = capsules.descriptor_of(command, block.position - before)
        request.wr_id = pack_work_id(WorkKind.TASK.value, connection.serial, task.connection, index)
        request.opcode = WrOpcode.RDMA_READ.value if fetches else WrOpcode.RDMA_WRITE.value
        request.local_addr, request.length = block.plain if fetches else block.output, nbytes
        check(0 <= request.local_addr - task.workspace <= WORKSPACE_BYTES - nbytes)
        check(nbytes <= as_int(descriptor.length))
        request.remote_addr, request.rkey = as_int(descriptor.addr), as_int(descriptor.rkey)
        request.lkey, request.send_flags, request.sum_addr = ciphers.lkey, 0, NULL
        request.imm = command.push if fetches else 0
        count += 1
    return count


@kernel
def _post_transfers(serving: Serving, ciphers: Ciphers, index: int) -> bool:
    """Post a task's READs or WRITEs; return False if they have to wait for room."""
    server, task = server_at(serving.server, 0), task_at(ciphers.tasks, index)
    connection = connection_at(serving.connections, task.connection)
    check(connection.in_use != 0 and not task.is_cancelled and not task.has_failed)
    if connection.room < task.block_count or connection.trouble != Trouble.NONE.value:
        return False
    fetches = task.state == TaskState.TO_FETCH.value
    # Only decoded blocks and the outputs of a job go to the host.
    check(fetches or task.task_kind in (TaskKind.OPEN.value, TaskKind.JOB.value))
    count = _write_requests(server, connection, index, fetches)
    task.state = TaskState.FETCHING.value if fetches else TaskState.SENDING.value
    if count == 0:
        _end_transfers(serving, index)
        return True
    _send_wr_at(server.requests, count - 1).send_flags = _SIGNALED
    note_posted(connection, count, 0, index)
    post(serving, connection, count)
    return True


@kernel
def _conclude(serving: Serving, ciphers: Ciphers, command: Command) -> bool:
    """Return whether a command is complete after its last task. If not, leave it fit for Python."""
    check(command.task_has_failed != 0 or command.next_key == command.key_count)
    check(not command.has_moved and not command.wants_offload)
    if command.opcode == Opcode.OFFLOAD.value:
        return jobs.is_complete(command)
    if not command.task_has_failed:
        blocks.count_blocks(serving, ciphers, command)
    elif command.opcode == Opcode.RETRIEVE.value:
        blocks.restore_checksums(serving, command)
    return not command.task_has_failed


@kernel
def _end(serving: Serving, ciphers: Ciphers, task: Task) -> None:
    """Free a task. Its command's last one leads to the input MOVED, or to the offload server."""
    check(task.state in (TaskState.FETCHING.value, TaskState.DONE.value, TaskState.SENDING.value))
    check(ciphers.busy_tasks > 0 and (task.workspace - ciphers.workspaces) % WORKSPACE_BYTES == 0)
    bytes_at(task.steps, task.steps_bytes)[:] = 0  # they have the host's keys
    task.state, task.steps_bytes = TaskState.FREE.value, 0
    ciphers.busy_tasks -= 1
    give_back(ciphers.borrower, (task.workspace - ciphers.workspaces) // WORKSPACE_BYTES, 1)
    if task.is_cancelled:
        return
    server = server_at(serving.server, 0)
    connection = connection_at(serving.connections, task.connection)
    command = command_at(connection.commands, task.row)
    check(connection.in_use != 0 and command.open_tasks > 0)
    if command.quota != NULL:
        charge_cipher(quota_at(command.quota, 0), task.spent_ns)
    if task.has_failed:
        command.task_has_failed = 1
    elif task.task_kind == TaskKind.JOB.value:
        jobs.write_results(ciphers, command, task)
    else:
        blocks.write_results(command, task)
    command.open_tasks -= 1
    if command.open_tasks > 0:
        return
    if _conclude(serving, ciphers, command):
        command.has_moved = connection.has_moved = server.has_moved = 1
    else:
        command.wants_offload = connection.wants_offload = server.attention = 1


@kernel
def _begin_sealing(serving: Serving, ciphers: Ciphers, index: int) -> None:
    """Go on with a STORE's task whose bodies are in its workspace."""
    task = task_at(ciphers.tasks, index)
    connection = connection_at(serving.connections, task.connection)
    check(task.task_kind == TaskKind.SHRINK.value and not task.is_cancelled)
    if blocks.place_frames(serving, connection, command_at(connection.commands, task.row), task):
        queue_task(server_at(serving.server, 0), ciphers, index)
    else:
        task.has_failed = 1
        _end(serving, ciphers, task)


@kernel
def _end_transfers(serving: Serving, index: int) -> None:
    """Go on with a task whose READs or WRITEs have completed."""
    server = server_at(serving.server, 0)
    ciphers = ciphers_at(server.ciphers, 0)
    check(0 <= index < ciphers.task_count)
    task = task_at(ciphers.tasks, index)
    check(task.state in (TaskState.FETCHING.value, TaskState.SENDING.value))
    first = task_block_at(task.blocks, 0)
    if task.state == TaskState.SENDING.value:
        _end(serving, ciphers, task)
    elif task.task_kind == TaskKind.JOB.value or compression_of(first.recipe):
        queue_task(server, ciphers, index)
    else:
        _begin_sealing(serving, ciphers, index)


@kernel
def _count_busy(ciphers: Ciphers) -> int:
    """Count the tasks that are not FREE. Only the lane enters and leaves that state."""
    count = 0
    for index in range(ciphers.task_count):
        count += load_acquire(state_address(ciphers, index)) != TaskState.FREE.value
    return count


@kernel
def _attend(serving: Serving) -> bool:
    """Move each task on as far as it can go; return whether any has moved."""
    ciphers, has_worked = ciphers_at(server_at(serving.server, 0).ciphers, 0), False
    for index in range(ciphers.task_count):
        task, state = task_at(ciphers.tasks, index), load_acquire(state_address(ciphers, index))
        is_over = task.is_cancelled or task.has_failed or task.task_kind == TaskKind.SEAL.value
        if state == TaskState.DONE.value and is_over:
            _end(serving, ciphers, task)
            has_worked = True
        elif state == TaskState.DONE.value and task.task_kind == TaskKind.SHRINK.value:
            _begin_sealing(serving, ciphers, index)
            has_worked = True
        elif state in (TaskState.DONE.value, TaskState.TO_FETCH.value):
            has_worked |= _post_transfers(serving, ciphers, index)
        elif state == TaskState.FREE.value and ciphers.has_waiting:
            has_worked |= _begin(serving, ciphers, index)
    if CHECKS:
        check(_count_busy(ciphers) == ciphers.busy_tasks)
    return bool(has_worked)


def _call(serving_address: Address[Serving], request: int, index: int, row: int) -> int:
    """Run a ``CipherCall`` for a connection's command, or for a task; return 1 for True."""
    serving = serving_at(serving_address)
    if request == CipherCall.TAKE.value:
        connection = connection_at(serving.connections, index)
        return 1 if _take(serving, connection, command_at(connection.commands, row)) else 0
    if request == CipherCall.END_TRANSFERS.value:
        _end_transfers(serving, index)
        return 1
    return 1 if _attend(serving) else 0


CALL = exported(_call)
