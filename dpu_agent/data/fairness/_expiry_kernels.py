"""A tenant's ``max_age_s`` on the data path.

A STORE dates its blocks. A command that names an expired block has it deleted before it starts, so
no later step knows of ages.
"""

from __future__ import annotations

import numpy as np

from dpu_agent.cache import _age_kernels as ages
from dpu_agent.cache.stamps import NO_BLOCK, UNDATED, StampsRecord
from dpu_agent.data._capsule_kernels import descriptor_of, keys_of, results_of, slots_of
from dpu_agent.data.counting import NOWHERE, Depth, Words
from dpu_agent.data.fairness._period_kernels import bind_for_good, bind_to_period
from dpu_agent.data.remote._want_kernels import nearest_holders
from dpu_agent.data.state import Command, Connection, Server, Serving, server_at
from dpu_agent.data.tiering._tier_kernels import depths_of
from kvlane.capsule import KeyStatus
from kvlane.kernels.jit import as_int, kernel
from kvlane.kernels.native._clock_kernels import monotonic_ns
from kvlane.kernels.native.rawmem import copy_elements, words_at
from kvlane.kernels.native.records import NULL, Address

_HOT, _WARM, _COLD = map(int, Depth)


@kernel
def _stamps_in(server: Server, depth: int) -> Address[StampsRecord]:
    return Address(words_at(server.stamps, _COLD + 1)[depth])


@kernel
def _now_s(server: Server) -> int:
    return ages.clock_s(ages.stamps_at(_stamps_in(server, _HOT), 0), monotonic_ns(server.clock))


@kernel
def bind(serving: Serving, keys: Words, max_age_s: int) -> None:
    """Bind isolated keys in place: to the present period if a block lies there, else for good."""
    server, former = server_at(serving.server, 0), keys.copy()
    bind_to_period(former, max_age_s, _now_s(server) // max_age_s)
    bind_for_good(keys)
    depths = depths_of(serving, former, _HOT)
    holders = (
        np.zeros(0, np.int64) if server.board == NULL else nearest_holders(server.board, former)
    )
    for i in range(len(keys)):
        if depths[i] != NOWHERE or (i < len(holders) and holders[i] != 0):
            copy_elements(keys[i], former[i])


@kernel
def expire(serving: Serving, command: Command, max_age_s: int) -> bool:
    """Delete a command's expired blocks, or return True if the tier thread has to."""
    server, keys = server_at(serving.server, 0), keys_of(command)
    last_s = _now_s(server) - max_age_s
    if not server.has_tiers:
        ages.expire(serving.store, _stamps_in(server, _HOT), keys, last_s)
        return False
    found = np.full(len(keys), NO_BLOCK, np.int64)
    ages.look_up_stored_s(serving.store, _stamps_in(server, _HOT), keys, found)
    ages.look_up_stored_s(serving.warm, _stamps_in(server, _WARM), keys, found)
    ages.look_up_stored_s(serving.cold, _stamps_in(server, _COLD), keys, found)
    for stored_s in found:  # noqa: SIM110 - numba compiles no generator
        if UNDATED < stored_s <= last_s:
            return True
    return False


@kernel
def date_arrived(server: Server, connection: Connection, command: Command, arrived: Words) -> None:
    """Date the blocks of a STORE. A member's block keeps its age; an expired one is refused."""
    top, max_age_s = ages.stamps_at(_stamps_in(server, _HOT), 0), as_int(connection.max_age_s)
    if max_age_s == 0 and not connection.is_peer and top.latest_stored_s == UNDATED:
        return
    now_s, results, held = _now_s(server), results_of(command), slots_of(command)
    for i in arrived:
        stored_s = now_s if max_age_s != 0 else UNDATED
        if connection.is_peer:
            stored_s = as_int(descriptor_of(command, i).reserved)
            if stored_s != UNDATED and max_age_s != 0:
                stored_s = min(stored_s + top.clock_lead_s, now_s)
                if stored_s <= now_s - max_age_s:
                    results[i].status = KeyStatus.NOT_FOUND.value
            elif stored_s != UNDATED:
                stored_s += top.clock_lead_s
        ages.date(top, held[i], stored_s)
