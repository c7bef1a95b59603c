"""A client of Mooncake Store over TCP: the one that holds the memory, or the one that uses it."""

from __future__ import annotations

import importlib
import time
from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import takewhile
from typing import Any

import numpy as np
from numpy.typing import NDArray

from kvlane_tools.bench.peers.interface import Keys
from tests.studies.peers.children.workloads import Workloads

_FILL_BLOCK_BYTES = 2 << 20


@dataclass(frozen=True, slots=True)
class _Requests:
    """The batched calls for buffers that are not registered."""

    session: Any

    def match(self, keys: Keys) -> int:
        found = self.session.batch_is_exist([key.hex() for key in keys])
        return sum(takewhile(lambda code: code == 1, found))

    def retrieve(self, keys: Keys, into: Sequence[Any]) -> Sequence[Any]:  # noqa: ARG002
        return list(takewhile(bool, self.session.get_batch([key.hex() for key in keys])))

    def store(self, keys: Keys, blocks: Sequence[Any]) -> None:
        # A full store refuses a put until its background eviction has run; the blocks then miss.
        self.session.put_batch([key.hex() for key in keys], blocks)


@dataclass(frozen=True, slots=True)
class _RegisteredBlocks:
    """The calls that copy nothing. Buffers are a list of addresses and a list of lengths."""

    session: Any

    def retrieve(self, keys: Keys, into: Sequence[Any]) -> Sequence[Any]:
        sizes = self.session.batch_get_into([key.hex() for key in keys], *into)
        if list(sizes) != into[1]:
            raise RuntimeError(f"batch_get_into returned {set(sizes)}")
        return into

    def store(self, keys: Keys, blocks: Sequence[Any]) -> None:
        if any(codes := self.session.batch_put_from([key.hex() for key in keys], *blocks)):
            raise RuntimeError(f"batch_put_from returned {set(codes)}")


class MooncakeClient(Workloads):
    """A Mooncake Store client; call ``connect`` first."""

    _key_bytes = 16
    """As hex, a key then has the length of kvlane's."""

    def __init__(self) -> None:
        module = importlib.import_module("mooncake.store")
        self._session: Any = module.MooncakeDistributedStore()
        self._request_clients = [_Requests(self._session)]
        self._block_client = _RegisteredBlocks(self._session)
        self._registered: list[NDArray[np.uint8]] = []
        self._held: deque[tuple[Keys, int]] = deque()
        self._room_bytes = 0

    def connect(
        self, master: str, segment_bytes: int, buffer_bytes: int, host: str = "127.0.0.1"
    ) -> None:
        """Join the store from the address ``host``, and give it ``segment_bytes`` of memory."""
        code = self._session.setup(
            host, "P2PHANDSHAKE", segment_bytes, buffer_bytes, "tcp", "", master
        )
        if code:
            raise RuntimeError(f"setup returned {code}")

    def fill(self, blocks: int, block_bytes: int, nbytes: int) -> None:
        """Fill the store with long blocks, which is quicker. Later ones replace the oldest."""
        self._room_bytes = nbytes
        super().fill(1, _FILL_BLOCK_BYTES, nbytes)
        self.allocate(blocks, block_bytes)

    def exist(self, keys: list[str]) -> tuple[int, float]:
        """Return the number of keys found and the seconds taken."""
        start = time.perf_counter()
        there = self._session.batch_is_exist(keys)
        return sum(code == 1 for code in there), time.perf_counter() - start

    def clear(self, keys: list[str]) -> None:
        """Remove keys, also those that were read a moment ago."""
        self._session.batch_remove(keys, True)

    def close(self) -> None:
        """Leave the store."""
        self._session.close()

    def _buffers(self, rows: NDArray[np.uint8]) -> Any:
        if code := self._session.register_buffer(int(rows.ctypes.data), rows.nbytes):
            raise RuntimeError(f"register_buffer returned {code}")
        self._registered.append(rows)
        return [int(row.ctypes.data) for row in rows], [rows.shape[1]] * len(rows)

    def _new_keys(self) -> Keys:
        keys = super()._new_keys()
        self._held.append((keys, self._written.nbytes))
        self._room_bytes -= self._written.nbytes
        while self._room_bytes < 0:
            oldest, nbytes = self._held.popleft()
            self._room_bytes += nbytes
            self.clear([key.hex() for key in oldest])
        return keys


PEER = MooncakeClient
