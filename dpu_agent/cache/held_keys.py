"""The keys whose blocks the lowest tier neither refuses nor evicts."""

from __future__ import annotations

import numpy as np
from numpy.typing import NDArray

from dpu_agent.cache import _held_kernels as kernels
from dpu_agent.cache._room_kernels import StoreArrays
from dpu_agent.cache.index import key_words
from dpu_agent.cache.records import KernelState
from kvlane.capsule import KeyArray
from kvlane.kernels.native.records import Address

_LEAST_ENTRIES, _AT_ONCE = 64, 1024


class HeldKeys(KernelState):
    """Counts holds by key, room and account. One thread may change them, and any may ask."""

    address: Address[kernels.HeldTable]

    def __init__(self) -> None:
        self._entries = np.zeros(_LEAST_ENTRIES, kernels.ENTRY)
        super().__init__(kernels.TABLE, entries=self._entries, mask=_LEAST_ENTRIES - 1)

    def __len__(self) -> int:
        return int(self._state["used"][0])

    def attach(self, arrays: StoreArrays, gate: NDArray[np.int64] | None = None) -> None:
        """Name the store whose policy has this table. ``gate``, its lock, is kept alive."""
        state, self._arrays, self._gate = self._state, arrays, gate
        state["secrets"], state["keys"] = (
            arrays.by_key.secrets.ctypes.data,
            arrays.by_key.keys.ctypes.data,
        )
        state["gate"] = arrays.gate

    def change(self, keys: KeyArray, rooms: NDArray[np.int64], account: int, sign: int) -> int:
        """Add holds, or with ``sign`` -1 end added ones. Return the change of the account's room,
        in which a key counts once."""
        self._fit(len(self) + len(keys) * (sign > 0))
        words, nbytes = key_words(keys), 0
        for first in range(0, len(keys), _AT_ONCE):  # each piece takes the store's lock
            piece = slice(first, first + _AT_ONCE)
            nbytes += kernels.change(self.address, words[piece], rooms[piece], account, sign)
        self._fit(len(self))
        return sign * nbytes

    def protects(self, keys: KeyArray, lengths: NDArray[np.int64]) -> NDArray[np.bool_]:
        """Return which blocks are held, whether or not the store has them."""
        if not len(self):
            return np.zeros(len(keys), np.bool_)
        words, found = key_words(keys), np.zeros(len(keys), np.bool_)
        lengths = np.ascontiguousarray(lengths, np.int64)
        for first in range(0, len(keys), _AT_ONCE):
            piece = slice(first, first + _AT_ONCE)
            found[piece] = kernels.are_protected(self.address, words[piece], lengths[piece])
        return found

    def _fit(self, count: int) -> None:
        """Keep the table between a sixteenth and a half full."""
        size = max(1 << (2 * count).bit_length(), _LEAST_ENTRIES)
        if not size <= len(self._entries) <= 4 * size:
            entries = np.zeros(size, kernels.ENTRY)
            kernels.move_to(self.address, Address(entries.ctypes.data), size)
            self._entries = entries
