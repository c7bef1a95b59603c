"""The registered buffers that capsules are sent from and received into."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from kvlane.limits import MAX_CAPSULE_BYTES
from kvlane.transport.verbs.enums import AccessFlags, SendFlags, WrOpcode
from kvlane.transport.verbs.protocols import Device, MemoryRegion, QueuePair
from kvlane.transport.verbs.records import RECV_WR, SEND_WR, new_records

_NO_MEMORY: NDArray[np.uint8] = np.empty((0, MAX_CAPSULE_BYTES), np.uint8)


class CapsuleRing:
    """``depth`` buffers of a capsule each, in one region that no peer can reach."""

    def __init__(self, device: Device, depth: int) -> None:
        self._memory: NDArray[np.uint8] = device.alloc(depth * MAX_CAPSULE_BYTES)
        self._region: MemoryRegion = device.register(self._memory, AccessFlags.LOCAL_WRITE)
        self.buffers = self._memory.reshape(depth, MAX_CAPSULE_BYTES)
        self.addr = self._region.addr
        indices = np.arange(depth, dtype=np.int64)
        addrs = self._region.addr + indices * MAX_CAPSULE_BYTES
        # Each buffer's requests are prepared here, all but a SEND's length.
        self.sends = new_records(SEND_WR, depth)
        self.sends.wr_id = indices
        self.sends.opcode = WrOpcode.SEND
        self.sends.send_flags = SendFlags.SIGNALED
        self.sends.local_addr = addrs
        self.sends.lkey = self._region.lkey
        self.receives = new_records(RECV_WR, depth)
        self.receives.wr_id = indices
        self.receives.local_addr = addrs
        self.receives.length = MAX_CAPSULE_BYTES
        self.receives.lkey = self._region.lkey

    def __len__(self) -> int:
        return len(self.buffers)

    def __getitem__(self, index: int) -> NDArray[np.uint8]:
        buffer: NDArray[np.uint8] = self.buffers[index]
        return buffer

    def post_recv(self, queue_pair: QueuePair, indices: Sequence[int]) -> None:
        """Receive into these buffers; the index is the ``wr_id``."""
        queue_pair.post_recv(self.receives[np.asarray(indices, np.int64)])

    def close(self) -> None:
        """Deregister and free; the queue pair is closed first."""
        self._region.close()
        self.forget_memory()

    def forget_memory(self) -> None:
        """Drop the buffers, so that they are freed at once."""
        self._memory = self.buffers = _NO_MEMORY
