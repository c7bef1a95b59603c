"""Custom steps for tests, of which ``moody`` misbehaves as its source tells."""

import time
from pathlib import Path

import numba
import numpy as np

from host_driver import custom_step

NAMES = "total", "flip", "moody", "spin", "picky"
SETTING = "--set=offload.steps=" + ",".join(f"{__name__}:{name}" for name in NAMES)


@custom_step(version=1, output_bytes=8)
@numba.njit
def total(source, arguments, target):
    target.view(np.int64)[0] = source.sum() + arguments.sum()
    return 8


def total_of(block, arguments=b""):
    return int(np.frombuffer(bytes(block) + arguments, np.uint8).sum()).to_bytes(8, "little")


def _reversed(source, _arguments, target):
    target[: len(source)] = source[::-1]
    return len(source)


@custom_step(version=1, output_ratio=1, inverse=_reversed)
def flip(source, arguments, target):
    return _reversed(source, arguments, target)


def _short(source, _arguments, _target):
    return len(source) - 1


def _flip_of(version, inverse):
    return custom_step(version=version, output_ratio=1, inverse=inverse)(flip.function)


newer_flip, broken_flip = _flip_of(2, _reversed), _flip_of(1, _short)


@custom_step(version=1, output_ratio=1, inverse=_reversed, timeout_ms=1000)
def moody(source, arguments, target):
    mood = source.tobytes()
    if mood == b"raise":
        raise KeyError("a tenant's secret")
    if mood == b"exit":
        raise SystemExit
    if mood == b"write":
        source[0] = 0
    while mood == b"hang" and not Path(arguments.tobytes().decode()).exists():
        time.sleep(0.01)
    _reversed(source, arguments, target)
    return {b"none": None, b"float": 1.0, b"long": 99, b"minus": -1}.get(mood, len(source))


@custom_step(version=1, output_bytes=8, timeout_ms=300)
@numba.njit
def spin(source, _arguments, target):
    """Never ends for a source that begins with 1."""
    turns = 0
    while source[0] == 1 and turns >= 0:
        turns = (turns * 3 + 1) % 1000
    target[0] = turns
    return 1


@custom_step(version=1, output_ratio=1)
@numba.njit
def picky(source, _arguments, target):
    """Copies as many bytes as its source's first one says, and raises for 0."""
    if source[0] == 0:
        raise ValueError
    target[:] = source
    return source[0]
