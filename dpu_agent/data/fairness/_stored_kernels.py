"""Hold STOREs to the limits of stored bytes of their tenant and their customers.

The stores count a block from its reservation on. Until then, a STORE that waits for room claims the
bytes of its waiting keys. The check, the reservation and the claim happen under one lock, so no
block is missed or counted twice.
"""

from __future__ import annotations

import numpy as np

from dpu_agent.cache._customer_kernels import count_room, customer_in, room_of
from dpu_agent.cache._room_kernels import StoreArrays
from dpu_agent.cache._slot_kernels import room_for
from dpu_agent.data import _capsule_kernels as capsules
from dpu_agent.data.counting import NOWHERE, Depth, Words
from dpu_agent.data.fairness._customer_kernels import has_quotas, limit_of
from dpu_agent.data.fairness.customers import table_at
from dpu_agent.data.fairness.share_state import Claims, Quota, claims_at, quota_at
from dpu_agent.data.state import Command, Connection, Serving, server_at
from dpu_agent.data.tiering._tier_kernels import AWAITS_SLOT, depths_of
from kvlane.customers import NO_CUSTOMER
from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native.atomics import load_acquire
from kvlane.kernels.native.records import NULL, Address


@kernel
def claims_of(serving: Serving) -> Claims:
    return claims_at(server_at(serving.server, 0).claims, 0)


@kernel
def limits_tenant(quota: Address[Quota]) -> bool:
    return bool(quota != NULL and quota_at(quota, 0).tally != NULL)


@kernel
def is_limited(connection: Connection, command: Command) -> bool:
    """Return whether a limit of stored bytes may apply to a STORE."""
    return limits_tenant(command.quota) or has_quotas(connection)


@kernel
def _room(store: StoreArrays, connection: Connection, command: Command, position: int) -> int:
    """Return the room that a key asks for. A block that is refused for its length takes none."""
    length = capsules.stored_length(connection, command, position, store.block_bytes)
    return int(room_for(store.ledger[0], length)) if length <= store.block_bytes else 0


@kernel
def _fits_tenant(address: Address[Quota], rooms: Words) -> bool:
    if not limits_tenant(address):
        return True
    quota, asked = quota_at(address, 0), 0
    for room in rooms:
        asked += room
    taken = load_acquire(quota.tally) + quota.claimed_bytes
    return bool(asked == 0 or taken + asked <= quota.most_stored)


@kernel
def _fits_customers(claims: Claims, connection: Connection, keys: Words, rooms: Words) -> bool:
    is_counted = np.zeros(len(keys), np.bool_)
    for first in range(len(keys) if has_quotas(connection) else 0):
        customer = NO_CUSTOMER if is_counted[first] else customer_in(keys[first])
        if customer == NO_CUSTOMER:
            continue
        asked = 0
        for i in range(first, len(keys)):
            if customer_in(keys[i]) == customer:
                is_counted[i] = True
                asked += rooms[i]
        stored = room_of(table_at(connection.customers, 0).sketch, customer)
        taken = stored + room_of(claims.sketch, customer)
        if asked > 0 and 0 < limit_of(connection, customer) < taken + asked:
            return False
    return True


@kernel
def fits(
    serving: Serving,
    connection: Connection,
    quota: Address[Quota],
    command: Command,
    positions: Words,
) -> bool:
    """Return whether the new blocks among some keys of a STORE stay within all limits."""
    claims, keys = claims_of(serving), capsules.keys_of(command)
    rooms = np.zeros(len(keys), np.int64)
    for position in positions:
        rooms[position] = _room(serving.store, connection, command, position)
    if _fits_tenant(quota, rooms) and _fits_customers(claims, connection, keys, rooms):
        return True
    depths = depths_of(serving, keys, Depth.HOT.value)
    for i in range(len(keys)):
        rooms[i] *= depths[i] == NOWHERE
    return _fits_tenant(quota, rooms) and _fits_customers(claims, connection, keys, rooms)


@kernel
def count_claim(serving: Serving, connection: Connection, command: Command, sign: int) -> None:
    """Claim the room of a STORE's waiting keys with the sign 1, or give it back with -1."""
    check((command.claimed_bytes == 0) == (sign > 0))
    keys, results, nbytes = capsules.keys_of(command), capsules.results_of(command), 0
    for i in range(len(keys)):
        if results[i].status == AWAITS_SLOT:
            room = sign * _room(serving.store, connection, command, i)
            nbytes += room
            if has_quotas(connection) and customer_in(keys[i]) != NO_CUSTOMER:
                count_room(claims_of(serving).sketch, customer_in(keys[i]), room)
    command.claimed_bytes += nbytes
    check(sign > 0 or command.claimed_bytes == 0)
    if limits_tenant(command.quota):
        quota_at(command.quota, 0).claimed_bytes += nbytes
