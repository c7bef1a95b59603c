"""The steps by which a RETRIEVE fetches its missing blocks, in rounds of wants.

While a key is WANTED, the ``generation`` of its result is its route, or 0 once it was asked for.
"""

from __future__ import annotations

import numpy as np

from dpu_agent.data import _pin_kernels as pins
from dpu_agent.data._capsule_kernels import WHOLE, descriptor_of, keys_of, results_of
from dpu_agent.data._transfer_kernels import keys_at, positions_with
from dpu_agent.data.command_states import CommandInput as Input
from dpu_agent.data.counting import NOWHERE, Depth
from dpu_agent.data.remote import _want_kernels as wants
from dpu_agent.data.remote.wants import board_at
from dpu_agent.data.state import Command, Connection, Server, Serving, server_at
from dpu_agent.data.tiering import _tier_kernels as tiers
from kvlane.capsule import KeyStatus
from kvlane.kernels.jit import as_int, check, kernel
from kvlane.kernels.native.rawmem import words_at
from kvlane.kernels.native.records import NULL


@kernel
def want_missing(serving: Serving, connection: Connection, command: Command, now: int) -> None:
    """Make the first round of wants. A key that no tier and no holder has is NOT_FOUND."""
    server, keys, results = server_at(serving.server, 0), keys_of(command), results_of(command)
    if server.named_holders != 0:
        holders = words_at(server.named_holders, len(keys)).copy()
        server.named_holders = NULL  # a quota may admit another command in the same call
    else:
        holders = wants.nearest_holders(server.board, keys)
    check(len(holders) == 0 or len(holders) == len(keys))
    depths = tiers.depths_of(serving, keys, Depth.HOT.value)
    routes = wants.routes_to(server.board, connection.owner, holders)
    misses = as_int(0)
    for i in range(len(holders)):
        if results[i].status == tiers.WANTED and depths[i] == NOWHERE:
            results[i].generation = routes[i]
            if holders[i] == 0:
                results[i].status = KeyStatus.NOT_FOUND.value
                pins.count_keys(connection, command, NOWHERE, 1)
                misses += 1
    if misses > 0:
        wants.count_lookups(server.board, as_int(0), misses)
    _next_round(server, connection, command, now)


@kernel
def _next_round(server: Server, connection: Connection, command: Command, now: int) -> None:
    check(command.want == 0)  # the last round's wants are given up
    results, least = results_of(command), board_at(server.board, 0).block_bytes
    routes, lengths = np.zeros(len(results), np.int64), np.empty(len(results), np.int64)
    for i in range(len(results)):
        lengths[i] = descriptor_of(command, i).length
        if command.part_offset != WHOLE:
            lengths[i] = max(lengths[i] + command.part_offset, least)
        if results[i].status == tiers.WANTED:
            routes[i] = results[i].generation
    command.want = wants.make_wants(
        server.board, server.bell, connection.owner, keys_of(command), lengths, routes, now
    )
    server.wanting += command.want != 0
    for i in range(len(results)):
        if results[i].status == tiers.WANTED:
            results[i].generation = routes[i] if command.want != 0 else 0


@kernel
def pin_arrived(serving: Serving, connection: Connection, command: Command, now: int) -> int:
    """Pin the blocks that have come, go on to the next round, and return the command's input."""
    server, results = server_at(serving.server, 0), results_of(command)
    check(command.want == 0 or server.wanting > 0)
    # The wants are looked at before the store, so that no block can come unseen.
    since = max(command.arrived_at, command.admitted_at)
    progress = wants.progress_of(server.board, command.want, since, now)
    found, missing = pins.pin_arrived(serving, connection, command, now)
    if command.want != 0 and (progress != wants.RUNNING or missing == 0):
        wants.give_up_wants(server, command)
        if missing > 0 and progress == wants.ENDED:
            _next_round(server, connection, command, now)
            command.admitted_at = now if command.want != 0 else command.admitted_at
    if missing == 0:
        return Input.COMPLETE.value
    if found > 0 or command.want != 0:
        return Input.PARTLY_PINNED.value if found > 0 else Input.WANTED.value
    left = positions_with(command, tiers.WANTED, tiers.WANTED)
    check(len(left) == missing)
    for position in left:
        results[position].generation = 0
    depths = tiers.depths_of(serving, keys_at(command, left), Depth.HOT.value)
    is_here = tiers.found_prefix(depths) == len(left)
    return Input.ALL_HERE.value if is_here else Input.NEEDS_CLUSTER.value
