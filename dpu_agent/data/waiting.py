"""The commands that a lane's loop cannot end by itself, on their way to a tier or the cluster."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import numpy as np

from dpu_agent.data._serve_kernels import ResumedCommand
from dpu_agent.data.command_states import CommandState
from dpu_agent.data.remote.deferred import DeferredCommand
from dpu_agent.data.tiering._tier_kernels import (
    NOTICED_CHAINS,
    NOTICED_KEYS,
    copy_awaited,
    take_chain,
)
from dpu_agent.data.tiering.awaited import AwaitedBlocks, TiersBelow
from kvlane.capsule import Opcode
from kvlane.kernels.native.records import Address
from kvlane.limits import KEY_BYTES, MAX_KEYS_PER_CAPSULE

_AWAITING_MEMBERS = (
    CommandState.AWAITING_CLUSTER,
    CommandState.AWAITING_SEARCH,
    CommandState.AWAITING_COPIES,
)


class WaitingCommands:
    """Owns the queues in which the kernels leave them. The lane's thread calls all methods."""

    def __init__(
        self, server: Any, connections: Any, most_commands: int, lower: TiersBelow | None
    ) -> None:
        """``server`` and ``connections`` are the lane's tables of records."""
        self._record = server[0]
        self._address: Address[Any] = Address(server.ctypes.data)
        self._connections, self._lower = connections, lower
        self.most_commands = most_commands
        self.defer: Callable[[DeferredCommand], None] | None = None
        self.purge: Callable[[AwaitedBlocks], None] | None = None
        self._awaiting = np.zeros((most_commands, 2), np.int64)
        self._noticed = np.zeros(NOTICED_CHAINS, np.int64)
        self._noticed_keys = np.zeros((NOTICED_KEYS, KEY_BYTES), np.uint8)
        self._told_keys = np.zeros((MAX_KEYS_PER_CAPSULE, KEY_BYTES), np.uint8)
        self._told_lengths = np.zeros(MAX_KEYS_PER_CAPSULE, np.int64)
        self._told_checksums = np.zeros(MAX_KEYS_PER_CAPSULE, np.int64)
        self._record["awaiting"] = self._awaiting.ctypes.data
        self._record["awaiting_size"] = most_commands
        self._record["noticed"] = self._noticed.ctypes.data
        self._record["noticed_keys"] = self._noticed_keys.ctypes.data

    def hand_over(self) -> None:
        """Pass the waiting commands to the cluster or to the lower tiers."""
        record = self._record
        while record["awaiting_head"] < record["awaiting_tail"]:
            index, row = self._awaiting[record["awaiting_head"] % len(self._awaiting)].tolist()
            record["awaiting_head"] += 1
            self._pass_on(index, row)

    def _pass_on(self, index: int, row: int) -> None:
        connection = self._connections[index]
        told = self._told_keys, self._told_lengths, self._told_checksums
        described = copy_awaited(connection, row, *told)
        count, wait, opcode, number, arrived_at = map(int, described)
        if count == 0:
            return
        keys = self._told_keys[:count].copy()
        lengths, checksums = (each[:count].copy() for each in told[1:])
        which = ResumedCommand(index, int(connection["serial"]), row, number)
        if wait in _AWAITING_MEMBERS and self.defer is not None:
            owner, may_want = int(connection["owner"]), wait == CommandState.AWAITING_CLUSTER
            facts = owner, which, arrived_at, may_want, int(lengths.max()), checksums
            self.defer(DeferredCommand(Opcode(opcode), keys, *facts))
        elif wait == CommandState.AWAITING_PURGE and self.purge is not None:
            self.purge(AwaitedBlocks(Opcode.STORE, keys, *which))
        elif self._lower is not None:
            max_age_s = int(connection["max_age_s"]) * (wait == CommandState.AWAITING_EXPIRY)
            self._lower.take(AwaitedBlocks(Opcode(opcode), keys, *which, max_age_s))

    def tell_chains(self) -> None:
        """Pass the queued MATCH chains to the lower tiers."""
        lower, record = self._lower, self._record
        if lower is None:
            return
        while record.noticed_head != record.noticed_tail:
            count = take_chain(self._address, self._told_keys)
            lower.notice(self._told_keys[:count].copy())
