"""``compression``: the ratio for 1 MiB blocks, and the rates on one core.

Rates use processor time, which is the cost to an agent and is not affected by other processes.
Blocks are KV-like (``kv_blocks``), or random for the incompressible case. The references are plain
zstd at level 1 without the shuffle, and memcpy.
"""

from __future__ import annotations

from collections.abc import Callable

import numpy as np
import zstandard
from numpy.typing import NDArray

from dpu_agent.tiers.ssd.block_codec import BlockCodec
from kvlane.errors import KvlaneError
from kvlane.kernels.native.rawmem import copy, crc32
from kvlane.kernels.native.records import Address
from kvlane_tools.bench.report import Report, summarise
from kvlane_tools.bench.rounds import Measure, Progress, alternate, cpu_seconds_per_gb
from kvlane_tools.bench.steps.kv_blocks import kv_block
from kvlane_tools.bench.workload import MIB, Memcpy, random_bytes

NAME = "compression"
BLOCKS = 16
TURN_BLOCKS = 128
LEVEL = 1
_RATIO, _RATIO_WITHOUT = "ratio", "ratio without the shuffle"
_COMPRESS, _DECOMPRESS = "compress", "decompress"
_REFUSE = "refuse"
_ZSTD_COMPRESS, _ZSTD_DECOMPRESS = "zstd alone, compress", "zstd alone, decompress"
_MEMCPY = "memcpy"
_Block = NDArray[np.uint8]


class CodecTurns:
    """A codec, and blocks that it compresses and decompresses one after the other."""

    def __init__(self, blocks: list[_Block], turn_blocks: int, element_bytes: int = 2) -> None:
        self._codec = BlockCodec(LEVEL, element_bytes, MIB)
        self._blocks = blocks
        self._turn = [number % len(blocks) for number in range(turn_blocks)]
        self._sums = [crc32(0, _address(block), len(block)) for block in blocks]
        self._target = np.empty(MIB, np.uint8)
        self._stored = [self._encode(number) for number in range(len(blocks))]
        self._slot = np.empty(MIB, np.uint8)

    def _encode(self, number: int) -> _Block:
        """Return a block's compressed bytes; empty if the block does not shrink."""
        target = self._target
        block = self._blocks[number]
        stored = self._codec.encode(_address(block), MIB, self._sums[number], target.data)
        compressed: _Block = target[:stored].copy()
        return compressed

    @property
    def is_refused(self) -> bool:
        """Whether no block shrinks."""
        return not any(map(len, self._stored))

    @property
    def ratio(self) -> float:
        """The original size divided by the stored size."""
        return len(self._blocks) * MIB / sum(len(stored) or MIB for stored in self._stored)

    def encode_gbps(self) -> float:
        """Return the rate at which blocks are compressed or found incompressible."""
        return _core_gbps(self._encode_all)

    def _encode_all(self) -> int:
        for number in self._turn:
            block = self._blocks[number]
            self._codec.encode(_address(block), MIB, self._sums[number], self._target.data)
        return len(self._turn) * MIB

    def decode_gbps(self) -> float:
        """Return the rate at which blocks are decompressed and verified."""
        return _core_gbps(self._decode_all)

    def _decode_all(self) -> int:
        for number in self._turn:
            stored = self._stored[number]
            # A read from disk leaves the compressed bytes in the block's slot.
            copy(_address(self._slot), _address(stored), len(stored))
            if not self._codec.decode(_address(self._slot), len(stored), MIB):
                raise KvlaneError("a block failed to decompress")
        return len(self._turn) * MIB


class ZstdTurns:
    """Plain zstd over the same blocks."""

    def __init__(self, blocks: list[_Block], turn_blocks: int) -> None:
        self._compressor = zstandard.ZstdCompressor(level=LEVEL)
        self._decompressor = zstandard.ZstdDecompressor()
        self._turn = [blocks[number % len(blocks)] for number in range(turn_blocks)]
        frames = [self._compressor.compress(block.data) for block in blocks]
        self._frames = [frames[number % len(blocks)] for number in range(turn_blocks)]

    def compress_gbps(self) -> float:
        """Return the compression rate, by input bytes."""
        return _core_gbps(lambda: sum(self._compress(block) for block in self._turn))

    def _compress(self, block: _Block) -> int:
        self._compressor.compress(block.data)
        return int(block.nbytes)

    def decompress_gbps(self) -> float:
        """Return the decompression rate, by output bytes."""
        decompress = self._decompressor.decompress
        return _core_gbps(lambda: sum(len(decompress(frame)) for frame in self._frames))


def _core_gbps(work: Callable[[], int]) -> float:
    """Run ``work``, which returns a byte count; return GB per second of processor time."""
    return 1 / cpu_seconds_per_gb(work)


def _address(block: _Block) -> Address[bytes]:
    return Address(block.ctypes.data)


def run(rounds: int, progress: Progress, turn_blocks: int = TURN_BLOCKS) -> Report:
    """Run the benchmark."""
    report = Report()
    progress("making blocks")
    blocks = [kv_block(MIB, seed) for seed in range(BLOCKS)]
    ours, plain = CodecTurns(blocks, turn_blocks), CodecTurns(blocks, 1, element_bytes=1)
    noise = CodecTurns(list(random_bytes(BLOCKS * MIB).reshape(BLOCKS, MIB)), turn_blocks)
    if not noise.is_refused:
        raise KvlaneError("random bytes shrank, so incompressible blocks cannot be measured")
    zstd, memcpy = ZstdTurns(blocks, turn_blocks), Memcpy(MIB, BLOCKS, BLOCKS)
    sides: dict[str, Measure] = {
        _COMPRESS: ours.encode_gbps,
        _ZSTD_COMPRESS: zstd.compress_gbps,
        _REFUSE: noise.encode_gbps,
        _MEMCPY: lambda: _core_gbps(lambda: memcpy.copy(turn_blocks)),
        _DECOMPRESS: ours.decode_gbps,
        _ZSTD_DECOMPRESS: zstd.decompress_gbps,
    }
    values = alternate(rounds, sides, progress, report)
    report.results.append(
        summarise(f"{NAME}-{_RATIO}", "to 1", [ours.ratio], _RATIO_WITHOUT, [plain.ratio])
    )
    for side, reference in (
        (_COMPRESS, _ZSTD_COMPRESS),
        (_COMPRESS, _MEMCPY),
        (_DECOMPRESS, _ZSTD_DECOMPRESS),
        (_DECOMPRESS, _MEMCPY),
        (_REFUSE, _MEMCPY),
    ):
        name = f"{NAME}-{side}"
        report.results.append(summarise(name, "GB/s", values[side], reference, values[reference]))
    return report
