"""Run a chain of steps over one buffer. Libraries are imported when a step first needs them."""

from __future__ import annotations

import functools
from collections.abc import Sequence
from dataclasses import replace
from importlib import import_module
from typing import Protocol, cast

import numpy as np

from kvlane.codecs.buffers import Bytes as Bytes
from kvlane.codecs.buffers import put
from kvlane.codecs.steps import CHECKSUM, COMPRESS, CUSTOM, ENCRYPT, NONCE_BYTES, QUANTISE, Step
from kvlane.errors import AuthenticationError, ConfigError, OutputTooSmallError
from kvlane.kernels import warm_ups
from kvlane.limits import MAX_BLOCK_BYTES

_MODULES = {
    QUANTISE: "kvlane.codecs.quantisation",
    COMPRESS: "kvlane.codecs.compression",
    ENCRYPT: "kvlane.codecs.encryption",
    CHECKSUM: "kvlane.codecs.checksums",
    CUSTOM: "kvlane.codecs.custom",
}
_GROWTH, _SPARE_BYTES = 4, 4096


class _KindModule(Protocol):
    """The functions of each module in ``_MODULES``."""

    def bound(self, step: Step, nbytes: int) -> int | None: ...
    def apply(self, step: Step, source: Bytes, out: Bytes) -> int: ...
    def undo(self, step: Step, source: Bytes, out: Bytes) -> int: ...


@functools.cache
def _module(kind: str) -> _KindModule:
    return cast("_KindModule", import_module(_MODULES[kind]))


def run_steps(
    steps: Sequence[Step],
    source: Bytes,
    out: Bytes,
    index: int = 0,
    limit_bytes: int = MAX_BLOCK_BYTES,
) -> int:
    """Write the result of ``steps`` to ``out``, and return its length. Threads may call at once.

    ``index`` is added to a given nonce, and ``limit_bytes`` bounds each intermediate result.
    A step may use all of ``out`` as working space. ``AuthenticationError`` leaves zeros in it.
    """
    if not (_is_bytes(source) and _is_bytes(out) and out.flags.writeable):
        raise ConfigError(
            "a buffer has the wrong form; pass contiguous 1-D uint8 arrays and a writable output"
        )
    if not steps:
        return put(out, source.data)
    if len(steps) == 1 and not steps[0].digest_only and np.may_share_memory(source, out):
        source = source.copy()
    try:
        for step in steps[:-1]:
            source = _intermediate(step, source, index, len(out), limit_bytes)
        return _run(steps[-1], source, out, index)
    except AuthenticationError:
        out.fill(0)
        raise


def _is_bytes(array: Bytes) -> bool:
    return array.ndim == 1 and array.dtype.char == "B" and array.flags.c_contiguous


def _run(step: Step, source: Bytes, out: Bytes, index: int) -> int:
    if step.undo:
        return _module(step.kind).undo(step, source, out)
    if step.nonce and index:
        number = (int.from_bytes(step.nonce, "big") + int(index)) % (1 << 8 * NONCE_BYTES)
        step = replace(step, nonce=number.to_bytes(NONCE_BYTES, "big"))
    return _module(step.kind).apply(step, source, out)


def _intermediate(step: Step, source: Bytes, index: int, out_bytes: int, limit_bytes: int) -> Bytes:
    """Run a step into a new buffer. Its size never comes from a header, which may be damaged."""
    nbytes = _module(step.kind).bound(step, len(source))
    if nbytes is None:
        nbytes = max(out_bytes, _GROWTH * len(source)) + _SPARE_BYTES
    while True:
        between = np.empty(min(nbytes, limit_bytes), np.uint8)
        try:
            return between[: _run(step, source, between, index)]
        except OutputTooSmallError:
            if nbytes >= limit_bytes:
                raise OutputTooSmallError(
                    f"the result of {step.algorithm} exceeds the limit of {limit_bytes} bytes; "
                    "split the data"
                ) from None
            nbytes = _GROWTH * nbytes + _SPARE_BYTES


def output_bound(steps: Sequence[Step], nbytes: int) -> int | None:
    """Return the largest output for a source of ``nbytes``; None if it depends on the data."""
    most: int | None = nbytes
    for step in steps:
        if most is not None or step.digest_only:
            most = _module(step.kind).bound(step, most or 0)
    return most


def inverse(steps: Sequence[Step]) -> tuple[Step, ...]:
    """Return the steps that undo ``steps``. They have no nonce, so none is used twice."""
    if any(step.digest_only for step in steps):
        raise ConfigError("a digest cannot be turned back into its data; omit digest_only")
    return tuple(replace(step, undo=not step.undo, nonce=b"") for step in reversed(steps))


def warm_up(steps: Sequence[Step]) -> None:
    """Import the libraries of ``steps``, and compile and load their kernel."""
    for step in steps:
        if step.kind != CUSTOM:
            _warm_up(step.algorithm, len(step.key))


@functools.cache
def _warm_up(algorithm: str, key_bytes: int) -> None:
    steps = [Step(algorithm, key=bytes(key_bytes))]
    if steps[0].kind == QUANTISE:
        from kvlane.kernels.jit.ahead import compile_sets

        compile_sets([warm_ups.OFFLOAD])
    run_steps([*steps, *inverse(steps)], np.zeros(2, np.uint8), np.empty(2, np.uint8))
