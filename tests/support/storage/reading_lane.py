"""A lane above real files, whose turns a test takes one by one."""

from __future__ import annotations

import os
import time
from contextlib import ExitStack, contextmanager

import numpy as np

from dpu_agent.cache.policy.registry import make_policy
from dpu_agent.cache.shape import StoreShape
from dpu_agent.core.open_tiers import open_store
from dpu_agent.data.arena import plain_arena
from dpu_agent.data.blocks import Blocks
from dpu_agent.data.pool import PayloadPool
from dpu_agent.data.server import CapsuleServer
from dpu_agent.data.state import Notices
from dpu_agent.tiers.ssd.nvme import NvmeTier
from kvlane.base.settings.agent_settings import NvmeConfig
from kvlane.capsule import DESCRIPTOR, Opcode
from kvlane.kernels.native.rawmem import crc32
from kvlane.transport.verbs.enums import AccessFlags
from tests.support.agent.capsule_host import BOOT_ID, CapsuleHost, NotedTier, key_array
from tests.support.rdma.loopback_verbs import LoopbackFabric
from tests.support.storage.store_invariants import check_invariants
from tests.support.waiting import wait_for_input, wait_until

MEMORY_BYTES, LONGEST_BYTES = 8 << 20, 1 << 20


def block_of(number, nbytes):
    return np.random.default_rng(number).integers(256, size=nbytes, dtype=np.uint8)


class ReadingLane(ExitStack):
    """``tiers.awaited`` has the commands that the lane leaves to the tier thread."""

    def __init__(self, folder, directories=1, **settings):
        super().__init__()
        self.paths = [folder / f"disk-{number}" for number in range(directories)]
        for path in self.paths:
            path.mkdir(exist_ok=True)
        shape = StoreShape.of_tier(MEMORY_BYTES, LONGEST_BYTES)
        self._arena = arena = plain_arena(MEMORY_BYTES)
        self.top = open_store(shape, arena, make_policy("lru", shape.slots), 1, is_lowest=False)
        self._shift_slots()
        sizes = {"capacity_bytes": 32 << 20, "segment_bytes": 2 << 20} | settings
        config = NvmeConfig(directories=":".join(map(str, self.paths)), **sizes)
        self.files = NvmeTier(config, self.top, arena.address, seed=2, clock=time.monotonic_ns)
        self.callback(self.files.close)
        self.files.open_to_lanes()
        self._fabric = LoopbackFabric(devices=2)
        self.tiers = NotedTier(self.files.mover.room, 0, Notices.COLD)
        self.tiers.low_water_bytes = MEMORY_BYTES // 16
        pool = PayloadPool(self._fabric.devices[0], arena)
        self.server = CapsuleServer(
            pool.device,
            Blocks(self.top, pool, None, self.files.store, self.files.unreadable),
            boot_id=BOOT_ID,
            max_sessions=2,
            max_queue_depth=8,
            on_failure=lambda _session, reason: self.failures.append(reason),
            lower=self.tiers,
        )
        self.failures, wake_fd = [], os.eventfd(0, os.EFD_NONBLOCK)
        self.callback(os.close, wake_fd)
        self.reader = self.files.lane_reads.new_reader(self.server.most_commands, wake_fd)
        self.callback(self.reader.close)
        self.server.read_by(self.reader)
        self.lengths, self.later_ns = {}, 0
        self._turned_at, self._skipped_ns = time.monotonic_ns(), 0
        self.host = self.attach(1)

    def _shift_slots(self):
        """Use up and free some slots, so that a block has another number in each tier."""
        keys = key_array(*range(1000, 1037))
        slots, _ = self.top.reserve(keys, np.ones(len(keys), np.int64))
        self.top.publish(slots, np.zeros(len(keys), np.uint32), 0)
        self.top.delete(keys)

    def attach(self, session):
        host = CapsuleHost(device := self._fabric.devices[1])
        host.memory = device.alloc(4 * MEMORY_BYTES)
        access = AccessFlags.LOCAL_WRITE | AccessFlags.REMOTE_WRITE | AccessFlags.REMOTE_READ
        host.region = device.register(host.memory, access)
        host.attach(self.server.open(session, host.qp.endpoint, [host.remote_region], 8), session)
        return host

    def move(self, is_done):
        """Step the mover, as the tier thread would."""
        while not is_done():
            if not self.files.mover.step(time.monotonic_ns()):
                wait_for_input([self.files.fileno()], 0.01)

    def put_on_ssd(self, numbers, block_bytes=0):
        """Without ``block_bytes``, the blocks have unequal lengths of nearly 16 KiB."""
        for number in numbers:
            nbytes = block_bytes or (16 << 10) - 7 * (number % 500)
            keys, block, kept = key_array(number), block_of(number, nbytes), []
            slots, _ = self.top.reserve(keys, np.array([nbytes]))
            self._arena.buffer[self.top.slot_offset(int(slots[0])) :][:nbytes] = block
            self.top.publish(slots, np.array([crc32(0, block.ctypes.data, nbytes)], np.uint32), 0)
            self.files.mover.keep(keys, lambda kept=kept: kept.append(True))
            self.move(lambda kept=kept: kept)
            self.top.delete(keys)
            self.lengths[number] = nbytes

    def delete(self, numbers):
        told = []
        self.files.mover.delete(key_array(*numbers), told.append, time.monotonic_ns())
        self.move(lambda: told)

    def turn(self):
        """The lane's clock stands during reads, so that a busy machine causes no stall."""
        before, self._turned_at = self._turned_at, time.monotonic_ns()
        if self.reader.count("open_bytes"):
            self._skipped_ns += self._turned_at - before
        self._fabric.progress()
        self.server.poll(self._turned_at - self._skipped_ns + self.later_ns)

    def turn_until(self, is_done):
        wait_until(lambda: self.turn() or is_done(), pause_s=0)

    @contextmanager
    def stalled(self):
        """Hide all completions, by a system call that does not exist."""
        record = self.reader._record
        number, record["io_getevents"] = self.reader.count("io_getevents"), -1
        yield
        record["io_getevents"] = number

    def ask(self, numbers, host=None):
        """Send a RETRIEVE, whose blocks follow each other in the host's memory."""
        host, descriptors = host or self.host, np.zeros(len(numbers), DESCRIPTOR)
        descriptors["length"] = lengths = np.array([self.lengths[each] for each in numbers])
        descriptors["addr"] = host.region.addr + lengths.cumsum() - lengths
        descriptors["rkey"] = host.region.rkey
        host.memory[:] = 0
        host.send(Opcode.RETRIEVE, key_array(*numbers), descriptors)

    def begin_reads(self, numbers):
        """Take turns until Linux has the requests, and none of their completions is taken."""
        self.ask(numbers)
        self.turn_until(lambda: self.reader.count("in_flight"))

    def response(self, host=None):
        responses = []
        self.turn_until(lambda: responses.extend((host or self.host).responses()) or responses)
        return responses[0]

    def found(self, numbers, host=None):
        """The numbers whose blocks the awaited RETRIEVE brings. The other buffers stay empty."""
        statuses, at, found = self.response(host).results["status"], 0, []
        for number, status in zip(numbers, statuses, strict=True):
            received = (host or self.host).memory[at : (at := at + self.lengths[number])]
            assert (
                not received.any()
                if status
                else (received == block_of(number, len(received))).all()
            )
            found += [number] * (not status)
        return found

    def require_no_leak(self):
        self.turn_until(lambda: not (self.reader.count("open_bytes") or self.server.in_flight))
        self.turn()
        assert self.reader.count("ended_count") == self.reader.count("waiter_count") == 0
        for store in (self.top, self.files.store):
            check_invariants(store)
            assert (store.stats().pinned, store.stats().writing) == (0, 0)
        assert self.failures == []
