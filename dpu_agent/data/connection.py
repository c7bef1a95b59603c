"""The data path's half of a session: queue pair, buffers, regions, and its record."""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from operator import itemgetter
from typing import Any

import numpy as np

from dpu_agent.data import state
from dpu_agent.data._posting_kernels import SERIAL_MASK, offload_work_id, post_receives
from dpu_agent.data._region_kernels import transfers_by
from dpu_agent.data._transfer_kernels import give_up_transfers
from dpu_agent.data.cipher.offloaded import OffloadedCommand
from dpu_agent.data.command_states import IS_RUNNING
from dpu_agent.data.regions import SessionRegions
from dpu_agent.data.remote._want_kernels import open_route
from dpu_agent.data.set_up import SessionQueues
from dpu_agent.data.state import RESPONSE_BYTES, SEND_QUEUE_DEPTH, Serving
from dpu_agent.data.tiering.room_state import TICKET
from kvlane.capsule import DESCRIPTOR, HEADER_BYTES, KEY_RESULT, CommandFlags
from kvlane.errors import VerbsError
from kvlane.kernels.native.records import Address
from kvlane.limits import (
    CREDIT_SLACK,
    KEY_BYTES,
    MAX_CAPSULE_BYTES,
    MAX_TCP_READ_BYTES,
)
from kvlane.transport.verbs.enums import SendFlags
from kvlane.transport.verbs.protocols import DiallingQueuePair
from kvlane.transport.verbs.records import new_records

_OFFLOAD_FIELDS = ["number", "row", "buffer", "key_count", "opcode", "command_flags", "part_offset"]
_offload_fields = itemgetter(*map((state.COMMAND.names or ()).index, _OFFLOAD_FIELDS))


def completions_max(queue_depth: int) -> int:
    """Return the most completions that one session can queue: both its queues, flushed."""
    return SEND_QUEUE_DEPTH + queue_depth + CREDIT_SLACK


class Connection:
    """A session on the data path.

    A command occupies a row of the command table, and the row's response buffer, until its response
    is delivered. So a started command can always be answered. A host that takes no responses runs
    out of rows, then out of receive buffers; the agent's memory does not grow.
    """

    def __init__(
        self,
        queues: SessionQueues,
        record: Any,
        session_id: int,
        queue_depth: int,
    ) -> None:
        """``record`` is a CONNECTION row in which only index, tenant and owner are set."""
        self.session_id = session_id
        self.index = int(record.index)
        self._record = record
        self._arrays: list[Any] = []
        self._region_waits: list[tuple[set[int], Callable[[], None]]] = []
        count = queue_depth + CREDIT_SLACK
        self._queues = queues
        self.qp = queues.qp
        self._capsule_bodies = queues.capsule_memory.reshape(count, -1)[:, HEADER_BYTES:]
        self._response_bodies = queues.response_memory.reshape(count, -1)[:, HEADER_BYTES:]
        self._capsules = queues.capsules
        self._responses = queues.responses
        self.regions = SessionRegions(record)
        self._fill_record(session_id, queue_depth, count)

    def _fill_record(self, session_id: int, queue_depth: int, count: int) -> None:
        record = self._record
        record.serial = session_id & SERIAL_MASK
        record.session = session_id
        record.qp = self.qp.handle
        record.queue_depth = queue_depth
        record.row_count = count
        record.capsules, record.receive_lkey = self._capsules.addr, self._capsules.lkey
        record.response_lkey = self._responses.lkey
        self._commands = new_records(state.COMMAND, count)
        self._commands["row"] = rows = np.arange(count)
        self._commands["response"] = self._responses.addr + rows * RESPONSE_BYTES
        slots = self._slots = self._queues.slot_memory.view(np.int64).reshape(count, -1)
        self._commands["slots"] = self._keep(slots) + rows * slots.strides[0]
        self._commands["ticket"] = self._keep(np.zeros(count, TICKET)) + rows * TICKET.itemsize
        record.commands = self._commands.ctypes.data
        record.arrived = self._keep(new_records(state.ARRIVAL, count))
        record.free = self._keep(np.arange(count))
        record.free_count = count
        record.returned = self._keep(np.arange(count))
        record.returned_count = count
        self._posted_as = np.zeros(count, np.int64)
        record.posted_as = self._posted_as.ctypes.data
        record.outgoing = self._keep(np.zeros(count, np.int64))
        record.answered = self._keep(np.zeros(count, np.int64))
        record.ciphering = self._keep(np.zeros(count, np.int64))
        record.held = self._keep(np.zeros(count, np.int64))
        record.room = SEND_QUEUE_DEPTH
        is_tcp = isinstance(self.qp, DiallingQueuePair)
        record.read_window_bytes = MAX_TCP_READ_BYTES if is_tcp else state.POSTED_BYTES
        record.posted = self._keep(new_records(state.POSTED, SEND_QUEUE_DEPTH))
        record.in_use = 1

    def _keep(self, array: Any) -> int:
        """Keep an array alive as long as the connection, and return its address."""
        self._arrays.append(array)
        return int(array.ctypes.data)

    def post_first_receives(self, serving: Serving, index: int) -> None:
        """Post all receive buffers; commands may arrive as soon as the host is connected."""
        post_receives(serving, index, self._record)
        if self._record.trouble:
            raise VerbsError("the NIC takes no receive buffers; open the session again")

    def open_route(self, server: Any, boot: int) -> None:
        """Carry wants to the holder with this boot number, until the connection closes."""
        messages = self._queues.wants
        assert messages is not None
        signed_boot = int(np.uint64(boot).view(np.int64))
        open_route(server, self._record, signed_boot, Address(messages.addr), messages.lkey)

    def take_offloaded(self, server: Any, tenant: str) -> Iterator[OffloadedCommand]:
        """Yield the commands that wait for the offload server, oldest first."""
        record, commands = self._record, np.asarray(self._commands)
        rows = commands["wants_offload"].nonzero()[0].tolist()
        waiting = [_offload_fields(commands[row].item()) for row in rows]
        record["wants_offload"] = commands["wants_offload"] = 0
        index, serial = int(record["index"]), int(record["serial"])
        for _, row, buffer, count, opcode, flags, part_offset in sorted(waiting):
            body, keys_end = self._capsule_bodies[buffer], count * KEY_BYTES
            push = int(commands["push"][row])
            step_bytes = part_offset * (flags == CommandFlags.STEP)
            yield OffloadedCommand(
                self.session_id,
                opcode,
                flags,
                part_offset,
                keys=body[:keys_end].reshape(count, KEY_BYTES),
                descriptors=np.frombuffer(body.data, DESCRIPTOR, count, keys_end),
                results=np.frombuffer(self._response_bodies[row].data, KEY_RESULT, count),
                slots=self._slots[row, :count],
                post=partial(self._post_offload, server, offload_work_id(serial, index), push),
                finish=partial(self._note_moved, server, commands[row]),
                tenant=tenant,
                step=body[keys_end + count * DESCRIPTOR.itemsize :][:step_bytes].tobytes(),
                use_ciphers=partial(self._use_ciphers, server),
            )

    def _use_ciphers(self, server: Any, ciphers: int, keyring: int, recipe: int) -> None:
        server["ciphers"] = ciphers
        self._record["keyring"], self._record["recipe"] = keyring, recipe

    def _note_moved(self, server: Any, command: Any) -> None:
        command["has_moved"] = self._record["has_moved"] = server["has_moved"] = 1

    def _post_offload(
        self, server: Any, work_id: int, push: int, requests: Any, workspace: int
    ) -> None:
        requests["wr_id"] = work_id | workspace
        requests["imm"] = push
        requests["send_flags"][-1] = SendFlags.SIGNALED.value
        try:
            self.qp.post_send(requests.view(np.recarray))
        except VerbsError:
            self._record["trouble"] = self._record["trouble"] or state.Trouble.REFUSED
            server["attention"] = 1

    def release_memory(self) -> None:
        """Give up the pages of all buffers. The caller holds the device, which has no completions,
        and the session has no command. So only the oldest receive can hold a part of a capsule."""
        record, sparse = self._record, self._queues.sparse
        assert record["free_count"] == record["row_count"]
        assert not record["returned_count"]
        if sparse is not None:
            start = int(self._posted_as.argmin()) * MAX_CAPSULE_BYTES
            sparse.release(start, start + MAX_CAPSULE_BYTES)
        record["released_at"] = record["active_until"]

    def settle_waits(self) -> None:
        """Finish the deregistrations whose last transfer has ended."""
        if not self._region_waits:
            return
        running = self._running()
        for users, _ in self._region_waits:
            users &= running
        over = [tell for users, tell in self._region_waits if not users]
        self._region_waits = [wait for wait in self._region_waits if wait[0]]
        self._record.is_deregistering = int(bool(self._region_waits))
        for tell in over:
            tell()

    def deregister(self, rkeys: Sequence[int], on_ended: Callable[[], None]) -> None:
        """Refuse the regions to new commands; call ``on_ended`` once no command uses them."""
        self.regions.remove(rkeys)
        users = set(transfers_by(self._record, np.array(rkeys, np.int64)).tolist())
        self._region_waits.append((users, on_ended))
        self.settle_waits()

    def _running(self) -> set[int]:
        """Return the numbers of the commands that move blocks or wait for lower tiers."""
        commands = self._commands
        return set(commands["number"][IS_RUNNING[commands["state"]] != 0].tolist())

    def close(self, serving: Serving) -> None:
        """Destroy the queue pair, and only then release the slots that its transfers held.

        This order keeps a late READ out of a reused slot, and a late WRITE out of memory that the
        host has taken back.
        """
        try:
            self.qp.close()
            give_up_transfers(serving, self._record)  # reads the response buffers
            self._queues.close()
        finally:
            self._record.in_use = 0
            waits, self._region_waits = self._region_waits, []
            for _, tell in waits:
                tell()
