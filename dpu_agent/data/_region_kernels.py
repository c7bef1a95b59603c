"""Check descriptors against regions, and find the commands that use a region."""

from __future__ import annotations

import numpy as np

from dpu_agent.data._capsule_kernels import descriptor_of, moves_payload, results_of, slots_of
from dpu_agent.data.command_states import IS_RUNNING
from dpu_agent.data.counting import Words
from dpu_agent.data.state import Command, Connection, command_at
from dpu_agent.data.tiering._tier_kernels import is_awaited
from kvlane.capsule import Opcode
from kvlane.kernels.jit import as_int, check, kernel
from kvlane.kernels.native.rawmem import words_at
from kvlane.limits import MAX_REGIONS_PER_SESSION


@kernel
def is_inside(connection: Connection, addr: int, length: int, rkey: int) -> bool:
    """Return whether a range lies in the session's region of that rkey.

    Addresses are compared without sign, and no sum of address and length is formed, so none
    can wrap around.
    """
    count = connection.region_count
    check(0 <= count <= MAX_REGIONS_PER_SESSION)
    rkeys = words_at(connection.region_rkeys, count)
    low, high = 0, count
    while low < high:
        middle = (low + high) // 2
        if rkeys[middle] < rkey:
            low = middle + 1
        else:
            high = middle
    if low == count or rkeys[low] != rkey:
        return False
    start = np.uint64(words_at(connection.region_starts, count)[low])
    size = np.uint64(words_at(connection.region_sizes, count)[low])
    begin, wanted = np.uint64(as_int(addr)), np.uint64(length)
    return bool(begin >= start and wanted <= size and begin - start <= size - wanted)


@kernel
def _uses(command: Command, rkeys: Words) -> bool:
    slots, results = slots_of(command), results_of(command)
    for i in range(len(slots)):
        if command.opcode == Opcode.OFFLOAD.value or slots[i] >= 0 or is_awaited(results[i].status):
            for rkey in rkeys:
                if as_int(descriptor_of(command, i).rkey) == rkey:
                    return True
    return False


@kernel
def transfers_by(connection: Connection, rkeys: Words) -> Words:
    """Return the numbers of the commands that move, or will move, blocks with these rkeys.

    This rare call is a kernel because Python would compile each accessor at its first use, while
    all sessions of the lane wait.
    """
    numbers = np.empty(connection.row_count, np.int64)
    count = 0
    for row in range(connection.row_count):
        command = command_at(connection.commands, row)
        if IS_RUNNING[command.state] and moves_payload(command.opcode) and _uses(command, rkeys):
            numbers[count] = command.number
            count += 1
    return numbers[:count]
