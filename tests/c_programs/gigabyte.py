"""``gigabyte LIBRARY PORT [HOST]``: one end of a transfer with Mooncake or NIXL.

The client, which gets HOST, reads 1 GiB from the server and then writes other bytes back. The
receiver compares every byte. This program runs in the environment of ``make bench-peers``.
"""

from __future__ import annotations

import importlib
import importlib.metadata
import os
import sys
import tempfile
from pathlib import Path
from typing import Any

import numpy as np
from numpy.typing import NDArray

from tests.c_programs.side_channel import LOOPBACK, SideChannel
from tests.studies.peers.children.nixl_child import NixlEnd

BLOCKS = 1024
BLOCK_BYTES = 1 << 20
_CALL_BYTES = 64 << 20
"""Mooncake limits the time of a call, and a busy machine must stay within it."""


class MooncakeMover:
    """Mooncake's transfer engine, without a metadata server."""

    def __init__(self, channel: SideChannel) -> None:
        self._engine = engine = importlib.import_module("mooncake.engine").TransferEngine()
        assert engine.initialize(LOOPBACK, "P2PHANDSHAKE", "rdma", "") == 0
        self.rows = np.zeros((BLOCKS, BLOCK_BYTES), np.uint8)
        assert engine.register_memory(self.rows.ctypes.data, self.rows.nbytes) == 0
        name = f"{LOOPBACK}:{engine.get_rpc_port()}"
        self._other, self._remote = channel.swap([name, self.rows.ctypes.data])

    def move_all(self, operation: str) -> None:
        transfer = getattr(self._engine, f"transfer_sync_{operation.lower()}")
        for offset in range(0, self.rows.nbytes, _CALL_BYTES):
            local, remote = self.rows.ctypes.data + offset, self._remote + offset
            assert transfer(self._other, local, remote, _CALL_BYTES) == 0

    def close(self) -> None:
        assert self._engine.unregister_memory(self.rows.ctypes.data) == 0


class NixlMover(NixlEnd):
    """NIXL with the UCX plugin alone, because its cloud plugins may contact other hosts."""

    def __init__(self, channel: SideChannel) -> None:
        name = "libplugin_UCX.so"
        files = importlib.metadata.files("nixl-cu12") or []
        plugin = next(file for file in files if file.match(f"nixl/{name}"))
        with tempfile.TemporaryDirectory(prefix="kvlane-nixl-") as folder:
            # The plugin finds its libraries in the folder above its own.
            above = Path(plugin.locate()).parent.parent
            for library in *above.iterdir(), *above.parent.glob(".nixl_cu12.mesonpy.libs/*.so"):
                Path(folder, library.name).symlink_to(library)
            (plugins := Path(folder, "plugins")).mkdir()
            (plugins / name).symlink_to(plugin.locate())
            os.environ.update(NIXL_PLUGIN_DIR=str(plugins), AWS_EC2_METADATA_DISABLED="true")
            super().__init__()
            self.open(progress_thread=not channel.is_client)
        assert self._agent.get_plugin_list() == ["UCX"]
        other = channel.swap(self.allocate(BLOCKS, BLOCK_BYTES))
        self.rows = self._rows
        if channel.is_client:
            self.meet(other["metadata"])
            self.prepare(other["address"], BLOCKS, BLOCK_BYTES)

    def move_all(self, operation: str) -> None:
        self.move(operation, repeat=1)


def _random_words(seed: int, block: int) -> NDArray[np.uint64]:
    return np.random.default_rng([seed, block]).bit_generator.random_raw(BLOCK_BYTES // 8)


def main(library: str, *address: str) -> None:
    """Read, then write, and compare after each."""
    channel = SideChannel(*address)
    mover: Any = {"mooncake": MooncakeMover, "nixl": NixlMover}[library](channel)
    words = mover.rows.view(np.uint64)
    for seed, operation in enumerate(("READ", "WRITE")):
        sends = channel.is_client == (operation == "WRITE")
        if sends:
            for block in range(BLOCKS):
                words[block] = _random_words(seed, block)
        channel.swap("filled")
        if channel.is_client:
            mover.move_all(operation)
        channel.swap("moved")
        if not sends:
            wrong = [n for n in range(BLOCKS) if (words[n] != _random_words(seed, n)).any()]
            assert not wrong, f"{operation} left wrong bytes in the blocks {wrong}"
            print(f"{operation}: all {words.nbytes} bytes are right")
    channel.swap("compared")
    mover.close()


if __name__ == "__main__":
    main(*sys.argv[1:])
