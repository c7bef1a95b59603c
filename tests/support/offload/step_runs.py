"""Run offload steps over bytes, and check that they stay inside their output."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np

from kvlane.codecs.run import output_bound, run_steps
from kvlane.codecs.steps import KEY_BYTES, Step

_GUARD_BYTES, _FILL = 65, 0xA5


def step_of(algorithm: str) -> Step:
    """Return a step whose output repeats."""
    key = bytes(range(KEY_BYTES.get(algorithm, 0)))
    return Step(algorithm, key=key, nonce=key[:12])


def output_of(steps: Sequence[Step], data: bytes, room: int | None = None, **options: int) -> bytes:
    """Run from a read-only source into ``room`` bytes, or the bound; both have odd addresses."""
    room = output_bound(steps, len(data)) if room is None else room
    assert room is not None
    memory = np.full(room + 2 * _GUARD_BYTES, _FILL, np.uint8)
    source, out = np.frombuffer(b"\0" + data, np.uint8)[1:], memory[_GUARD_BYTES:-_GUARD_BYTES]
    try:
        length = run_steps(steps, source, out, **options)
    finally:
        assert {*memory[:_GUARD_BYTES].data, *memory[-_GUARD_BYTES:].data} == {_FILL}
    assert length <= room
    return out[:length].tobytes()


def compressible(nbytes: int) -> bytes:
    """Return seeded bytes that every compressor shrinks."""
    return np.random.default_rng(nbytes).integers(0, 3, nbytes, np.uint8).tobytes()
