"""``ProgramCqs``: the completion queues and channels that one context shares with its program."""

from __future__ import annotations

import ctypes
import fcntl
import os
from collections.abc import Collection
from contextlib import suppress

import numpy as np

from emulator.devices import granting
from emulator.devices.event_queue import EventQueue
from emulator.ibverbs import layout
from emulator.ibverbs.handles import busy, require, require_to_destroy
from emulator.ibverbs.port import ProgramPort, shared_memory
from emulator.ibverbs.requests import Reply
from emulator.roce.engine import AsyncEvent, RoceEngine
from emulator.roce.state import ARM_SOLICITED, CQE
from kvlane.transport.verbs.records import new_records

_CQ_PAGE_BYTES = layout.CQ_PAGE.itemsize


def _remove_events(channel: int, numbers: Collection[int]) -> None:
    """Take the unread events of some queues out of a pipe, to which nothing writes meanwhile.

    The pipe is opened anew, because the program decides whether its own end blocks.
    """
    with suppress(OSError):  # it is empty; or no descriptor is left, and the library skips them
        reader = os.open(f"/proc/self/fd/{channel}", os.O_RDONLY | os.O_NONBLOCK)
        try:
            unread = os.read(reader, fcntl.fcntl(reader, fcntl.F_GETPIPE_SZ))
            events = np.frombuffer(unread, np.int64, len(unread) // 8)
            os.write(channel, events[~np.isin(events, list(numbers))].tobytes())
        finally:
            os.close(reader)


class ProgramCqs:
    """A queue's handle is its index, and a channel's is the writing end of its pipe."""

    def __init__(self, port: ProgramPort, events: EventQueue[AsyncEvent]) -> None:
        self._port, self._bridge, self._events = port, port.bridge, events
        self._profile = port.config.profile
        self.indices: set[int] = set()
        self.channels: set[int] = set()

    def create_channel(self) -> Reply:
        """Return a channel's handle, and the pipe on which its events arrive.

        A pipe holds 8,192 unread events. A socket would hold fewer than a device has queues.
        """
        theirs, ours = os.pipe()
        os.set_blocking(ours, False)
        with self._port.nic.lock:
            self.channels.add(ours)
        return Reply([ours], [theirs])

    def destroy_channel(self, channel: int) -> None:
        """Close a channel that no queue uses."""
        require(channel, self.channels, "channel")
        if channel in self._bridge.cqs.channel_fd[list(self.indices)]:
            raise busy("channel")
        with self._port.nic.lock:
            self.channels.remove(channel)
        os.close(channel)

    def create(self, depth: int, channel: int) -> Reply:
        """Return a new queue's index, number and depth, and its memory. -1 means no channel."""
        depth = granting.depth_of("cqe", depth, 1, self._profile)
        require(channel, {-1, *self.channels}, "channel")
        with self._port.engine() as engine:
            self.indices.add(index := engine.cqs.create(depth))
            fd = self._share(engine, index, depth)
            self._bridge.cqs[index].channel_fd = channel
            self._bridge.record.cq_high = max(self._bridge.record.cq_high, index + 1)
            if channel >= 0:
                engine.cqs.arm(index, ARM_SOLICITED)
            self._port.cq_events[index] = self._events
            return Reply([index, engine.cqs.number(index), depth], [fd])

    def _share(self, engine: RoceEngine, index: int, depth: int) -> int:
        """Move a queue into new shared memory; a request for a notification stays in force."""
        fd, memory = shared_memory(_CQ_PAGE_BYTES + (depth + 1) * CQE.itemsize)
        shared = self._bridge.cqs[index]
        if shared.page:
            ctypes.memmove(memory.ctypes.data, int(shared.page), _CQ_PAGE_BYTES)
            engine.cqs.resize(index, depth)
        engine.cqs.move_ring(index, memory[_CQ_PAGE_BYTES:].view(CQE).view(np.recarray))
        page = memory[:_CQ_PAGE_BYTES].view(layout.CQ_PAGE)
        shared.page, shared.published = memory.ctypes.data, engine.cqs.fill(index)
        page["head"], page["tail"] = 0, shared.published
        return fd

    def resize(self, index: int, depth: int) -> Reply:
        """Return the depth and the memory of the resized queue."""
        require(index, self.indices, "completion queue")
        with self._port.engine() as engine:
            depth = granting.depth_of("cqe", depth, max(1, engine.cqs.fill(index)), self._profile)
            return Reply([depth], [self._share(engine, index, depth)])

    def destroy(self, index: int, own_qps: Collection[int]) -> None:
        """Free a queue that none of the context's queue pairs uses, with its unread events."""
        require_to_destroy(index, self.indices, "completion queue")
        with self._port.engine() as engine:
            qps = engine.qps.table
            own = list(own_qps)
            if index in qps.send_cq[own] or index in qps.recv_cq[own]:
                raise busy("completion queue")
            shared = self._bridge.cqs[index]
            if shared.page and (shared.arms or shared.solicited_arms):  # it has had an event
                _remove_events(int(shared.channel_fd), [engine.cqs.number(index)])
            self._bridge.cqs[index] = 0
            engine.cqs.destroy(index)
            self._port.forget_cq(index)
            self.indices.remove(index)

    def silence(self, engine: RoceEngine) -> None:
        """Leave the program the completions that it has now, and hang its channels up."""
        for index in self.indices:
            self._bridge.cqs[index].page = 0
            engine.cqs.move_ring(index, new_records(CQE, int(engine.cqs.table[index].depth) + 1))
        numbers = [engine.cqs.number(index) for index in self.indices]
        for channel in self.channels:
            _remove_events(channel, numbers)
            with suppress(OSError), open(os.devnull, "wb") as nowhere:  # the handle stays taken
                os.dup2(nowhere.fileno(), channel, inheritable=False)
