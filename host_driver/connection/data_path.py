"""A connection's resources on its NIC: queue pair, capsule buffers, staging and window."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import ExitStack

from host_driver.command_queue.faults import AgentIdentity
from host_driver.command_queue.queue import CommandQueue
from host_driver.command_queue.rings import CapsuleRing
from host_driver.command_queue.threaded_qp import ThreadedQp
from host_driver.config import DriverConfig
from host_driver.regions.staging import Staging
from host_driver.regions.table import REMOTE_ACCESS, Region
from kvlane.control.choices import require_protection
from kvlane.control.v1.control_pb2 import MemoryRegion
from kvlane.kernels.jit.progress import Patience
from kvlane.limits import MAX_KEYS_PER_CAPSULE
from kvlane.transport.tcp.backend import TcpDevice
from kvlane.transport.tcp.window import Window, WindowDevice
from kvlane.transport.verbs.backends import open_device, protection_of
from kvlane.transport.verbs.enums import SendFlags, WrOpcode
from kvlane.transport.verbs.protocols import (
    DiallingQueuePair,
    QpEndpoint,
    QpOptions,
    QueuePair,
    SparseDevice,
    register_payload,
)
from kvlane.transport.verbs.records import SEND_WR, new_records
from kvlane.transport.verbs.self_test import await_completions


class DataPath:
    """An opened NIC with an RC queue pair, first unconnected."""

    def __init__(self, config: DriverConfig) -> None:
        depth = config.queue_depth
        self._timeout_ms = config.operation_timeout_ms
        with ExitStack() as undo:
            self.device = open_device(config.verbs, config.device_options)
            undo.callback(self.device.close)
            if config.wants_psp():
                require_protection(protection_of(self.device), "data_path")
            self.threads = config.usable_threads()
            # Room for every entry of all flows' queues, so that a flush cannot overflow it.
            self._completion_queue = self.device.create_cq(2 * depth * (self.threads + 1))
            undo.callback(self._completion_queue.close)
            if isinstance(self.device, SparseDevice):
                memory = self.device.alloc(config.staging_bytes, is_sparse=True)
                populate = self.device.populate
            else:
                memory, populate = self.device.alloc(config.staging_bytes), None
            registered = register_payload(self.device, memory, REMOTE_ACCESS)
            region = Region(registered, memory, announced=True)
            undo.callback(region.memory_region.close)
            self.regions = [registered]
            """The regions with which a session opens."""
            self._window: Window | None = None
            if isinstance(self.device, WindowDevice):
                self._window = self.device.open_window(depth * MAX_KEYS_PER_CAPSULE)
                self.regions.append(self._window)
            self.staging = Staging(
                region, self._window.rkey if self._window else 0, populate=populate
            )
            self._send_ring = CapsuleRing(self.device, depth)
            undo.callback(self._send_ring.close)
            self._receive_ring = CapsuleRing(self.device, depth)
            undo.callback(self._receive_ring.close)
            self._options = QpOptions(
                max_send_wr=depth,
                max_recv_wr=depth,
                protected=config.wants_psp(),
                sends_commands=True,
            )
            self._queue_pair = self.new_queue_pair()
            self._undo = undo.pop_all()
        self._queue: CommandQueue | None = None

    @property
    def endpoint(self) -> QpEndpoint:
        """The address of the queue pair, which the agent must know to connect."""
        return self._queue_pair.endpoint

    def new_queue_pair(self, has_thread: bool = False) -> QueuePair:
        """Make a flow's queue pair. Only over TCP does the host move bytes, and need a thread."""
        if has_thread and isinstance(self.device, TcpDevice):
            return ThreadedQp(self.device, self._completion_queue, self._options)
        return self.device.create_qp(self._completion_queue, self._options)

    def connect(self, remote: QpEndpoint, address: str, timeout_ms: int) -> None:
        """Connect with the queue pair of the agent at ``host:port``, or raise ``VerbsError``."""
        self._queue_pair.connect(remote)
        if isinstance(self._queue_pair, DiallingQueuePair):
            self._queue_pair.dial(address, timeout_ms)

    def transfer(
        self, opcode: WrOpcode, region: MemoryRegion, nbytes: int, count: int, timeout_ms: int
    ) -> None:
        """Write or read one of the agent's probe regions ``count`` times, before ``open_queue``.
        Raise ``VerbsError`` if that fails."""
        local = self.staging.region.memory_region
        requests = new_records(SEND_WR, count)
        requests["opcode"] = opcode
        requests["send_flags"] = SendFlags.SIGNALED
        requests["length"] = min(nbytes, local.length, region.length)
        requests["local_addr"] = local.addr
        requests["lkey"] = local.lkey
        requests["remote_addr"] = region.addr
        requests["rkey"] = region.rkey
        self._queue_pair.post_send(requests)
        patience = Patience(int(timeout_ms * 1_000_000))
        await_completions(self.device, self._completion_queue, count, patience)

    def open_queue(self, peer: AgentIdentity, depth: int) -> CommandQueue:
        """Make the queue of commands over the connected queue pair."""
        self._queue = CommandQueue(
            self.device,
            self._queue_pair,
            self._completion_queue,
            self._send_ring,
            self._receive_ring,
            peer,
            depth,
            self._window,
        )
        return self._queue

    def withdraw(self, tell_agent: Callable[[Sequence[int]], None], rkeys: Sequence[int]) -> None:
        """Take regions back from the agent. Over TCP it agrees once it has sent their blocks, which
        may still be on their way."""
        tell_agent(rkeys)
        if self._queue is not None and isinstance(self._queue_pair, DiallingQueuePair):
            self._queue.await_responses(rkeys, self._timeout_ms)

    def close(self) -> None:
        """Release everything. A command queue closes the queue pair itself."""
        if self._queue is None:
            self._queue_pair.close()
        self._undo.close()
        self.forget_memory()

    def forget_memory(self) -> None:
        """Drop staging and capsule buffers: a program may keep a closed connection for long, and
        engines switch the garbage collector off."""
        self.staging.region.owner = None
        self._send_ring.forget_memory()
        self._receive_ring.forget_memory()
