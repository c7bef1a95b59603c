"""One end of a NIXL transfer: a process with registered blocks, over UCX."""

from __future__ import annotations

import base64
import importlib
import secrets
import time
from typing import Any

import numpy as np

_TIMEOUT_S = 60.0


class NixlEnd:
    """A NIXL agent with one registered array."""

    def __init__(self) -> None:
        self._nixl = importlib.import_module("nixl_cu12")
        self._handles: dict[str, list[Any]] = {}

    def open(self, progress_thread: bool) -> None:
        """Start the NIXL agent.

        The initiator makes progress whenever it checks a transfer, and a spinning progress thread
        halves its rate. The passive end makes no calls, so it needs the thread.
        """
        name = f"kvrow-bench-{secrets.token_hex(4)}"
        config = self._nixl.nixl_agent_config(enable_prog_thread=progress_thread, backends=["UCX"])
        self._agent: Any = self._nixl.nixl_agent(name, config)

    def allocate(self, blocks: int, block_bytes: int) -> dict[str, Any]:
        """Register memory; return the metadata and address for the other end."""
        self._rows = np.ones((blocks, block_bytes), np.uint8)
        whole = (int(self._rows.ctypes.data), self._rows.nbytes, 0, "")
        self._agent.register_memory([whole], "DRAM")
        metadata = base64.b64encode(self._agent.get_agent_metadata()).decode()
        return {"metadata": metadata, "address": whole[0]}

    def meet(self, metadata: str) -> None:
        """Add the other end from its metadata."""
        self._other = self._agent.add_remote_agent(base64.b64decode(metadata))

    def prepare(self, address: int, blocks: int, nbytes: int) -> None:
        """Prepare batched transfers of ``nbytes`` per block that cover all remote blocks."""
        depth, stride = self._rows.shape
        here = int(self._rows.ctypes.data)
        local = [(here + row * stride, nbytes, 0) for row in range(depth)]
        for operation in ("READ", "WRITE"):
            self._handles[operation] = []
            for first in range(0, blocks, depth):
                remote = [(address + (first + row) * stride, nbytes, 0) for row in range(depth)]
                handle = self._agent.initialize_xfer(
                    operation,
                    self._agent.get_xfer_descs(local, "DRAM"),
                    self._agent.get_xfer_descs(remote, "DRAM"),
                    self._other,
                )
                self._handles[operation].append(handle)

    def move(self, operation: str, repeat: int) -> float:
        """Run all prepared transfers ``repeat`` times; return the seconds taken."""
        start = time.perf_counter()
        for _ in range(repeat):
            for handle in self._handles[operation]:
                self._transfer(handle)
        return time.perf_counter() - start

    def latency_us(self, operation: str, times: int) -> float:
        """Median of the first prepared transfer in microseconds."""
        spent_ns = []
        for _ in range(times):
            start = time.perf_counter_ns()
            self._transfer(self._handles[operation][0])
            spent_ns.append(time.perf_counter_ns() - start)
        return float(np.median(spent_ns)) / 1000

    def _transfer(self, handle: Any) -> None:
        state = self._agent.transfer(handle)
        if state == "PROC":
            deadline = time.monotonic() + _TIMEOUT_S
            while state == "PROC":
                state = self._agent.check_xfer_state(handle)
                if state == "PROC" and time.monotonic() > deadline:
                    raise TimeoutError("a transfer timed out")
        if state != "DONE":
            raise RuntimeError(f"a transfer ended as {state}")

    def close(self) -> None:
        """Release the prepared transfers."""
        for handles in self._handles.values():
            for handle in handles:
                self._agent.release_xfer_handle(handle)


PEER = NixlEnd
