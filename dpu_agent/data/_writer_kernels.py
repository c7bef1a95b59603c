"""A persistent STORE's wait for the other writers of its keys.

It waits only after it has published its own blocks, so two commands never wait for each other.
The keys that it waits for have the status ``AWAITS_SLOT``.
"""

from __future__ import annotations

import numpy as np

from dpu_agent.cache import _shared_store_kernels as store_kernels
from dpu_agent.cache._demotion_kernels import peek, spare_blocks
from dpu_agent.data import _transfer_kernels as transfers
from dpu_agent.data._capsule_kernels import descriptor_of, keys_of, patience_ns_of, results_of
from dpu_agent.data._region_kernels import is_inside
from dpu_agent.data.counting import Words
from dpu_agent.data.state import Command, Connection, Server, Serving
from dpu_agent.data.tiering._tier_kernels import AWAITS_SLOT, copies_in_files
from dpu_agent.data.tiering.room_state import PATIENCE_NS
from kvlane.capsule import KeyStatus
from kvlane.kernels.jit import CHECKS, as_int, check, kernel

_EXISTS = int(KeyStatus.EXISTS)


@kernel
def _without_block(serving: Serving, command: Command, positions: Words) -> Words:
    """Return those of the positions whose keys have no readable block in any tier."""
    keys, count = transfers.keys_at(command, positions), 0
    hot, warm = peek(serving.store, keys), peek(serving.warm, keys)
    cold, absent = copies_in_files(serving, keys), np.empty(len(positions), np.int64)
    for i in range(len(positions)):
        absent[count] = positions[i]
        count += hot[i, 0] < 0 and warm[i, 0] < 0 and cold[i, 0] < 0
    return absent[:count]


@kernel
def mark_contested(serving: Serving, command: Command, now: int) -> bool:
    """Mark the keys that were EXISTS and have no block; return whether the STORE must wait.

    Once its patience is over, they are ABORTED.
    """
    existing = transfers.positions_with(command, _EXISTS, _EXISTS)
    if len(existing) == 0:
        return False
    absent = _without_block(serving, command, existing)
    if len(absent) == 0:
        return False
    if command.contested_until == 0:
        command.contested_until = now + min(patience_ns_of(command) or PATIENCE_NS, PATIENCE_NS)
    waits = now < command.contested_until
    transfers.mark(command, absent, AWAITS_SLOT if waits else KeyStatus.ABORTED.value)
    command.contested_key = absent[0]
    return bool(waits)


@kernel
def await_writer(server: Server, connection: Connection, now: int) -> None:
    """Have the loop look at a session's contested STOREs. Another lane sends no completion."""
    connection.has_contested = 1
    server.writers_due_at = server.writers_due_at or now


@kernel
def is_wait_over(serving: Serving, command: Command, now: int) -> bool:
    """Return whether the writer of the first contested key has ended, or the STORE's patience."""
    if CHECKS:
        check(results_of(command)[command.contested_key].status == AWAITS_SLOT)
    key = keys_of(command)[command.contested_key : command.contested_key + 1]
    is_written = store_kernels.being_written(serving.store, key)[0]
    return bool(now >= command.contested_until or not is_written)


@kernel
def take_over(serving: Serving, connection: Connection, command: Command, now: int) -> bool:
    """Reserve the contested keys that still have no block; return whether some lack room."""
    contested = transfers.positions_with(command, AWAITS_SLOT, AWAITS_SLOT)
    check(len(contested) > 0)
    spare_blocks(serving.store, transfers.keys_at(command, contested))
    transfers.mark(command, contested, _EXISTS)
    absent, count = _without_block(serving, command, contested), 0
    for position in absent:
        source = descriptor_of(command, position)
        addr, length = as_int(source.addr), as_int(source.length)
        # A deregistration does not wait for a key that is EXISTS.
        if is_inside(connection, addr, length, as_int(source.rkey)):
            absent[count] = position
            count += 1
        else:
            results_of(command)[position].status = KeyStatus.BAD_REGION.value
    command.admitted_at = now
    return transfers.reserve_keys(serving, connection, command, absent[:count])
