"""Random offload jobs, compared with the libraries called directly."""

from __future__ import annotations

import asyncio
import hashlib
import random
from collections.abc import Sequence

import deflate
import google_crc32c
import lz4.frame
import numpy as np
import zstandard
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from host_driver import Dpu, Step
from kvlane.codecs.run import Bytes, inverse, output_bound, run_steps, warm_up
from kvlane.codecs.steps import (
    ALGORITHMS,
    COMPRESS,
    DTYPES,
    ENCRYPT,
    KEY_BYTES,
    KIND_OF,
    QUANTISE,
)

_CALLERS = 4
_LARGEST_BYTES = 3 << 20
"""More than a BlueField profile takes."""
_GUARD = b"\xa5" * 8


def by_library(step: Step, data: bytes, index: int) -> bytes:
    """Run one forward step. Quantisation has no library, so it runs locally, in both directions."""
    if step.kind == QUANTISE:
        out = np.empty(4 * len(data) + 64, np.uint8)
        return bytes(out[: run_steps([step], np.frombuffer(data, np.uint8), out)])
    if step.kind == ENCRYPT:
        nonce = (int.from_bytes(step.nonce, "big") + index).to_bytes(12, "big")
        return nonce + AESGCM(step.key).encrypt(nonce, data, step.aad)
    if step.algorithm == "zstd":
        return zstandard.compress(data, step.level)
    if step.algorithm == "lz4":
        return bytes(lz4.frame.compress(data, step.level))
    if step.algorithm == "deflate":
        return bytes(deflate.gzip_compress(data, step.level))
    if step.algorithm == "sha256":
        digest = hashlib.sha256(data).digest()
    else:
        digest = google_crc32c.value(data).to_bytes(4, "little")
    return digest if step.digest_only else data + digest


def _random_step(rng: random.Random, *, is_first: bool) -> Step:
    name = rng.choice([each for each in ALGORITHMS if is_first or KIND_OF[each] != QUANTISE])
    if KIND_OF[name] == QUANTISE:
        group, channels = rng.choice((7, 32, 128)), rng.choice((0, 0, 5, 64))
        return Step(name, dtype=rng.choice(DTYPES), group=group, channels=channels)
    if KIND_OF[name] == ENCRYPT:
        key, aad = rng.randbytes(KEY_BYTES[name]), rng.randbytes(rng.choice((0, 13, 1024)))
        return Step(name, key=key, nonce=rng.randbytes(12), aad=aad)
    if KIND_OF[name] == COMPRESS:
        return Step(name, level=rng.randint(1, 3))
    return Step(name, digest_only=rng.random() < 0.2)


def _expected(steps: Sequence[Step], buffers: list[bytes]) -> list[bytes]:
    for step in steps:
        buffers = [by_library(step, data, index) for index, data in enumerate(buffers)]
    return buffers


class _JobCaller:
    """Submits one job after the other, with each buffer registered or not."""

    def __init__(self, dpu: Dpu, seed: int) -> None:
        self._dpu, self._rng = dpu, random.Random(seed)
        self._memory = self._free = dpu.alloc(2 * _LARGEST_BYTES)
        values = self._rng.choice((2, 16, 256))
        self._data = np.random.default_rng(seed).integers(0, values, _LARGEST_BYTES, np.uint8)

    async def run(self, jobs: int) -> None:
        rng = self._rng
        while jobs:
            steps = [_random_step(rng, is_first=not i) for i in range(rng.choice((1, 1, 2, 3, 4)))]
            lossy = [step for step in steps if step.kind == QUANTISE]
            plain = [self._source(1 + len(lossy)) for _ in range(rng.choice((1, 1, 2, 5)))]
            await self._compare(steps, plain, coded := _expected(steps, plain))
            jobs -= 1
            if jobs and not any(step.digest_only for step in steps):
                restored = _expected([*lossy, *inverse(lossy)], plain)
                await self._compare(inverse(steps), coded, restored)
                jobs -= 1

    def _source(self, unit: int) -> bytes:
        rng = self._rng
        nbytes = rng.randrange(_LARGEST_BYTES if rng.random() < 0.002 else 1 << rng.randrange(18))
        return bytes(self._data[rng.randrange(_LARGEST_BYTES - nbytes) :][: nbytes - nbytes % unit])

    def _placed(self, data: bytes) -> Bytes:
        if len(data) > len(self._free) or self._rng.random() < 0.4:
            return np.frombuffer(bytearray(data), np.uint8)
        taken, self._free = self._free[: len(data)], self._free[len(data) :]
        taken.data[:] = data
        return taken

    async def _compare(
        self, steps: Sequence[Step], given: list[bytes], wanted: list[bytes]
    ) -> None:
        self._free, guarded = self._memory, []
        if output_bound(steps, 0) is None or self._rng.random() < 0.7:
            spare = self._rng.choice((0, 1, 5000))
            guarded = [self._placed(bytes(len(data) + spare) + _GUARD) for data in wanted]
        into = [target[: -len(_GUARD)] for target in guarded] or None
        result = await self._dpu.offload(steps, list(map(self._placed, given)), into)
        is_right = result.ok.all() and list(map(bytes, result.outputs)) == wanted
        assert is_right, (result, list(map(len, given)), [(s.algorithm, s.undo) for s in steps])
        assert all(bytes(target[-len(_GUARD) :]) == _GUARD for target in guarded)


async def compare_jobs(dpu: Dpu, jobs: int, rng: random.Random) -> None:
    """Run so many jobs, several at a time; raise ``AssertionError`` at the first difference."""
    warm_up([Step("int8")])
    callers = [_JobCaller(dpu, rng.getrandbits(32)) for _ in range(_CALLERS)]
    await asyncio.gather(*(each.run((jobs + i) // _CALLERS) for i, each in enumerate(callers)))
