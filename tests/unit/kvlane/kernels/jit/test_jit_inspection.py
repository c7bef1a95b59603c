"""The compiler's objects bear the inspection that vLLM gives to all loaded modules."""

from __future__ import annotations

from llvmlite.binding import ffi

import kvlane.kernels.jit  # noqa: F401


def test_llvmlites_library_has_a_true_dict_or_none():
    assert isinstance(getattr(ffi.lib, "__dict__", {}), dict)
