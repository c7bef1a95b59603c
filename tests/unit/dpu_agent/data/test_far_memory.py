"""Checksums of blocks in memory that the processor cannot see: by copies, or not at all."""

from __future__ import annotations

import ctypes
import zlib

import numpy as np

from dpu_agent.data.state import STAGING_BYTES
from kvlane.capsule import KeyStatus, Opcode
from kvlane.kernels.native.calls import Callbacks
from tests.support.agent.capsule_host import BLOCK_BYTES, ServerRig, key_array


class Copies:
    """Stands in for a GPU's copy function, over host memory."""

    def __init__(self, answer: int = 0) -> None:
        self.lengths: list[int] = []
        self._answer = answer
        self._callbacks = Callbacks()
        self.copier = self._callbacks.add(self._copy)

    def _copy(self, destination: int, source: int, nbytes: int, unused: int) -> int:
        assert unused == 0
        self.lengths.append(nbytes)
        ctypes.memmove(destination, source, nbytes)
        return self._answer


def test_checksums_are_made_of_copies() -> None:
    copies = Copies()
    rig = ServerRig(copier=copies.copier)
    (host,) = rig.hosts
    host.fill([0, 1])
    rig.ask(host, Opcode.STORE, key_array(1, 2), host.descriptors(0, 1))
    found = rig.ask(host, Opcode.RETRIEVE, key_array(1, 2), host.descriptors(10, 11))
    sums = [zlib.crc32(host.block(index).tobytes()) for index in (0, 1)]
    assert found.results["checksum"].tolist() == sums
    assert sum(copies.lengths) == 2 * BLOCK_BYTES
    assert max(copies.lengths) <= STAGING_BYTES
    assert np.array_equal(host.block(10), host.block(0))


def test_what_cannot_be_read_is_not_published() -> None:
    copies = Copies(answer=-1)
    rig = ServerRig(copier=copies.copier)
    (host,) = rig.hosts
    host.fill([0])
    host.send(Opcode.STORE, key_array(1), host.descriptors(0))
    rig.run()
    assert copies.lengths
    ((_, reason),) = rig.failures
    assert "fault of the agent" in reason
    assert rig.store.exist(key_array(1)).tolist() == [KeyStatus.NOT_FOUND]
    assert rig.store.stats().writing == 0
