"""Records that kernels reach by address."""

from __future__ import annotations

from typing import Any

import numpy as np

from kvlane.kernels.native.records import Address


def record_type(*, align: bool = False, **names: str) -> np.dtype[np.void]:
    """Build a dtype from field names grouped by type: ``record_type(i8="key time", u1="flag")``."""
    return np.dtype([(name, kind) for kind in names for name in names[kind].split()], align=align)


class KernelState:
    """One record at a fixed ``address``. It keeps the memory alive that its fields point to."""

    def __init__(self, dtype: np.dtype[np.void], **parts: Any) -> None:
        """Set fields by name; the rest are 0. An array or ``KernelState`` becomes its address."""
        self._parts = parts
        self._state = np.zeros(1, dtype)
        self.address: Address[Any] = Address(self._state.ctypes.data)
        for name, part in parts.items():
            value = part.ctypes.data if isinstance(part, np.ndarray) else part
            self._state[name] = value.address if isinstance(value, KernelState) else value
