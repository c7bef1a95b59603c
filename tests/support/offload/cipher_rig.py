"""A capsule server with cipher threads, which counts the commands that Python gets."""

from __future__ import annotations

import os
from collections.abc import Callable
from queue import SimpleQueue
from typing import Any

import numpy as np

from dpu_agent.data.arena import SEEN
from dpu_agent.data.blocks import Blocks
from dpu_agent.data.cipher.offloaded import OffloadedCommand
from dpu_agent.offload.config import OffloadConfig
from dpu_agent.offload.opening import Offload
from dpu_agent.offload.slots import SlotBytes
from kvlane.capsule import Response
from kvlane.kernels import warm_ups
from kvlane.kernels.jit.ahead import compile_sets
from kvlane.namespace import Namespace
from tests.support.agent.capsule_host import BLOCK_BYTES, CapsuleHost, ServerRig
from tests.support.storage.store_invariants import check_invariants


class CipherRig(ServerRig):
    """The lane is moved by hand, and sleeps until a thread wakes it."""

    def __init__(self, copier: int = SEEN, parts: Offload | None = None, **settings: Any) -> None:
        """Rigs with the same ``parts`` are lanes of one agent."""
        super().__init__(copier=copier, capacity_blocks=128)
        compile_sets([warm_ups.ENCRYPTION])
        self.python_commands, self._sessions = 0, 4
        self._calls: SimpleQueue[Callable[[], None]] = SimpleQueue()
        self.parts = parts or Offload(OffloadConfig(**settings))
        self.offload = self.parts.new_server(Blocks(self.store, self.pool), None, self._in_lane)
        self.offload.wake_fd = os.eventfd(0)
        self._take, self.offload.take = self.offload.take, self._count
        self.server.offload_to(self.offload)

    def _in_lane(self, function: Callable[[], None]) -> None:
        self._calls.put(function)
        os.eventfd_write(self.offload.wake_fd, 1)

    def _count(self, command: OffloadedCommand) -> None:
        self.python_commands += 1
        self._take(command)

    def host(self, steps: str = "", tenant: str = "a", **elements: Any) -> CapsuleHost:
        """A host with an open session."""
        self._sessions = session = self._sessions + 1
        host = CapsuleHost(self.fabric.devices[1])
        namespace = Namespace(name=tenant, **{"kv_dtype": "float16", **elements})
        pipeline = self.parts.pipeline_for(namespace, steps, BLOCK_BYTES)
        self.offload.pipelines[session], bound = pipeline, pipeline.frame_bound if steps else None
        remote = (host.qp.endpoint, [host.remote_region])
        host.attach(self.server.open(session, *remote, 4, frame_bound=bound), session)
        return host

    def turn(self) -> None:
        """Move all that needs no thread."""
        while not self._calls.empty():
            self._calls.get()()
        for _ in range(3):  # Python's part of a turn does not count as work
            self.run()

    def wait(self) -> None:
        """Sleep until a thread has news."""
        os.eventfd_read(self.offload.wake_fd)

    def response(self, host: CapsuleHost) -> Response:
        """Serve until the host has a response."""
        while True:
            self.turn()
            if responses := host.responses():
                return responses[0]
            self.wait()

    def results(self, host: CapsuleHost, *command: Any, **options: Any) -> Any:
        """Send a command, and return its results."""
        host.send(*command, **options)
        return self.response(host).results

    def stored(self, key: np.ndarray) -> np.ndarray:
        """A view of a block as the store has it."""
        (slot,) = np.flatnonzero((self.store.arrays.by_key.keys.view(np.uint8) == key).all(axis=1))
        return SlotBytes(self.store, self.pool.arena).read(int(slot))

    def close(self) -> None:
        """End the threads, and check that nothing is left."""
        self.offload.close()
        os.close(self.offload.wake_fd)
        check_invariants(self.store)
        assert (self.store.stats().pinned, self.store.stats().writing, self.failures) == (0, 0, [])
