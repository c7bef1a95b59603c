"""A port whose queue pairs belong to other processes."""

from __future__ import annotations

import logging
import mmap
import os
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import numpy as np

from emulator.devices.device_addresses import Address
from emulator.devices.fabric import RdmaDevice
from emulator.devices.port import Port
from emulator.findings.watch import LOOK_EVERY_S
from emulator.ibverbs import _bridge_kernels as kernels
from emulator.ibverbs import _payload_kernels as payload
from emulator.ibverbs import layout, state
from emulator.ibverbs.program_waits import ProgramWaits
from emulator.ibverbs.requests import ORIGIN
from emulator.link.calls import LinkCalls, calls_of
from emulator.roce.engine import RoceEngine
from emulator.sanitizer.nic_sanitizer import MemoryCalls
from emulator.wire.frames import Burst, Link
from kvlane.base.system.descriptors import memfd_create
from kvlane.base.system.processors import keep_apart
from kvlane.kernels.native import records
from kvlane.kernels.native.calls import Callbacks
from kvlane.transport.verbs.records import new_records

_log = logging.getLogger(__name__)
_LONGEST_BACKOFF_NS = 4096 << 17
"""The back-off outlasts a peer's wait for a processor. Programs that choose a timeout beyond these
537 ms expect a dead peer to show at about the nominal time."""


def shared_memory(nbytes: int) -> tuple[int, Any]:
    """Return a new file's descriptor, and its bytes. The mapping lives as long as the array."""
    fd = memfd_create("kvlane-verbs")
    try:
        os.ftruncate(fd, nbytes)
        return fd, np.frombuffer(mmap.mmap(fd, nbytes), np.uint8)
    except OSError:
        os.close(fd)
        raise


class Bridge:
    """The tables of the bridge's kernels, and the ``LinkCover`` that runs them."""

    def __init__(self) -> None:
        self.contexts = new_records(state.CONTEXT, state.MAX_CONTEXTS)
        self.cqs = new_records(state.SHARED_CQ, layout.LIMITS.max_cqs)
        self.queues = new_records(state.WORK_QUEUE, layout.WORK_QUEUES)
        self.page_fd, self._page = shared_memory(layout.DEVICE_PAGE.itemsize)
        self.page = self._page.view(layout.DEVICE_PAGE)
        self.doorbell_fd = os.eventfd(0, os.EFD_NONBLOCK | os.EFD_CLOEXEC)
        self._stage = np.zeros(layout.STAGE_BYTES, np.uint8)
        self._vectors = new_records(state.VECTOR, state.MAX_VECTORS)
        self._ranges = new_records(state.VECTOR, state.MAX_VECTORS)
        self._smalls = np.zeros((state.MAX_VECTORS, state.SMALL_BYTES), np.uint8)
        self._window = np.zeros(state.WINDOW_BYTES, np.uint8)
        self._records = new_records(state.BRIDGE, 1)
        self.address: records.Address[state.Bridge] = records.Address(self._records.ctypes.data)
        self.record = record = self._records[0]
        record.contexts, record.cqs = self.contexts.ctypes.data, self.cqs.ctypes.data
        record.queues, record.page = self.queues.ctypes.data, self._page.ctypes.data
        record.stage, record.vectors = self._stage.ctypes.data, self._vectors.ctypes.data
        record.ranges, record.smalls = self._ranges.ctypes.data, self._smalls.ctypes.data
        record.window, record.doorbell_fd = self._window.ctypes.data, self.doorbell_fd

    def cover(self, link: Link, tx: Burst, rx: Burst, callbacks: Callbacks) -> LinkCalls:
        """Return the functions that send ``tx`` and fill ``rx`` through the bridge."""
        record, below = self.record, calls_of(link, (tx, rx), callbacks)
        record.link_context = below.context
        record.link_send, record.link_receive = below.send, below.receive
        functions = kernels.SEND.address, kernels.RECEIVE.address
        return LinkCalls(self.address, *functions, below.next_release)

    def counters(self) -> dict[str, int]:
        """Count the contexts that programs have open."""
        return {"open_contexts": int(np.count_nonzero(self.contexts.page))}

    def close(self) -> None:
        """Close the descriptors, once no kernel runs."""
        os.close(self.page_fd)
        os.close(self.doorbell_fd)
        self.page = self._page = None


class ProgramPort(Port):
    """A port whose thread runs the bridge."""

    limits = layout.LIMITS

    def __init__(self, device: RdmaDevice, machine: Sequence[Address] = ()) -> None:
        self.on_change: Callable[[], None] = lambda: None
        """Called after a change of the port's state or GIDs."""
        super().__init__(device, machine)

    @property
    def shown_gids(self) -> list[bytes]:
        """The GIDs that programs see."""
        return [row.gid for row in self.gid_table.rows.values()]

    def _start(self) -> None:
        self.bridge = bridge = Bridge()
        self.faults.calls = bridge.page["calls"][0]
        self.faults.due = bridge.page["due"][0]
        self.on_fault: dict[int, Callable[[RoceEngine], None]] = {}
        """Context index -> the function that gives the context up after a failed copy."""
        self.waits: dict[int, ProgramWaits] = {}
        """Context index -> its waits, which the port's thread watches."""
        record, calls = bridge.record, self.nic.calls
        record.nic, record.wanted = calls.context, calls.wanted
        record.nic_progress, record.nic_sleep = calls.progress, calls.sleep
        with self.nic.engine() as engine:
            record.engine = engine.address
            engine.qps.longest_backoff_ns = _LONGEST_BACKOFF_NS
            engine.name_callers(ORIGIN.get)
            memory = bridge.address, payload.READ.address, payload.WRITE.address
            engine.reach_others(*memory)
            if self.engines is not None:
                self.engines.finish_writes_with(bridge.address, payload.FINISH_WRITES.address)
            if self.config.sanitize:
                has_fault = bridge.address + layout.offset_of(state.BRIDGE, "has_fault")
                below = MemoryCalls(*memory, payload.FINISH_WRITES.address, has_fault)
                record.obey, bridge.page["sanitizes"] = (
                    self._sanitize(engine, below).obey_address,
                    1,
                )
        self.nic.keep_events()
        self.nic.cover_link(bridge)
        self.at_close += [self._unshare_counts, bridge.close]
        self._thread.start()

    def _poster_of(self, owner: int) -> tuple[int, int]:
        waits = self.waits.get(owner)
        return int(self.bridge.contexts[owner].pid), waits.poster if waits else 0

    def _unshare_counts(self) -> None:
        """Let go of the shared page, whose mapping holds a descriptor."""
        self.faults.calls = self.faults.calls.copy()
        self.faults.due = self.faults.due.copy()

    def set_state(self, *, is_up: bool) -> None:
        """Take the port up or down, also for the programs' queries."""
        super().set_state(is_up=is_up)
        self.bridge.page["is_down"] = not is_up
        self.on_change()

    def move_gids(self) -> None:
        """Give all GIDs new indices, also in sysfs."""
        super().move_gids()
        self.on_change()

    def use_link(self, link: Link) -> None:
        """Replace the link by one on the same socket, such as a wrapper that injects faults."""
        with self.nic.lock:
            self.nic.link = link
            self.nic.cover_link(self.bridge)

    @contextmanager
    def engine(self) -> Iterator[RoceEngine]:
        """Lock and yield the transport engine, in step with the memory that programs see.

        Posted requests go out first, since a card sends them before any control call takes effect.
        """
        with self.nic.engine() as engine:
            self._end_faulty_contexts(engine)
            self.nic.progress()  # takes the requests, through the bridge
            self._end_faulty_contexts(engine)
            kernels.publish_results(self.bridge.address)
            yield engine
            kernels.publish_results(self.bridge.address)

    def explain_waits(self) -> None:
        """Add notes on what the programs that still run wait for."""
        with self.engine() as engine:
            for waits in self.waits.values():
                waits.explain(engine)

    def _look_at_waits(self, engine: RoceEngine, now_s: float) -> None:
        for waits in self.waits.values():
            waits.look(engine, now_s)

    def _end_faulty_contexts(self, engine: RoceEngine) -> None:
        if self.bridge.record.has_fault:
            for index in np.flatnonzero(self.bridge.contexts.error):
                if give_up := self.on_fault.pop(int(index), None):
                    give_up(engine)
            self.bridge.record.has_fault = 0

    def _drive(self) -> None:
        keep_apart(self.device.index, self.config.devices)
        look_s = time.monotonic() + LOOK_EVERY_S
        while not self._stopping:
            try:
                with self.nic.engine() as engine:
                    self._end_faulty_contexts(engine)
                    if self.is_open:
                        kernels.serve(self.bridge.address, int(look_s * 1e9))
                    if (now_s := time.monotonic()) >= look_s:
                        look_s = now_s + LOOK_EVERY_S
                        self._look_at_waits(engine, now_s)
            except OSError as error:
                _log.warning("%s: the link has failed: %s", self.device.name, error)
