"""Logs with parity, a dictionary of what they have acknowledged, and faults in their files."""

import os
import shutil
from itertools import combinations

from dpu_agent.segments import layout
from dpu_agent.segments.config import SegmentLogConfig
from dpu_agent.segments.layout import FIRST_BATCH, PAGE_BYTES
from dpu_agent.segments.requests import ItemStatus
from dpu_agent.segments.segment_log import SegmentLog
from tests.support.storage.faulty_volume import Faults, FaultyVolume
from tests.support.storage.segment_blocks import Memory, append, contents, delete

BLOCK_BYTES, FILE_BYTES = 40 << 10, 128 << 10
PAIRS = list(combinations(range(6), 2))


def striped(folder, count=6, parity=2, segments=12):
    paths = tuple(folder / f"disk-{number}" for number in range(count))
    for path in () if folder.exists() and any(folder.iterdir()) else paths:
        path.mkdir(parents=True)
    sizes = segments * FILE_BYTES, FILE_BYTES, BLOCK_BYTES
    return SegmentLogConfig(paths, *sizes, parity=parity, read_depth=4, write_depth=4)


def with_faults(config):
    """The log, and the faults of each directory."""
    faults = {path: Faults() for path in config.directories}
    log = SegmentLog.open(config, lambda path, direct: FaultyVolume(path, direct, faults[path]))
    return log, list(faults.values())


def churn(log, rng, steps, kept=None, numbers=30):
    """Append, delete and compact; return the acknowledged version of each number."""
    kept, memory = {} if kept is None else kept, Memory(BLOCK_BYTES)
    for _ in range(steps):
        number = rng.randrange(numbers)
        if number in kept and rng.random() < 0.3:
            (place,) = (
                e.location for e in log.records() if e.key[:2] == number.to_bytes(2, "little")
            )
            assert delete(log, [place]).statuses == (ItemStatus.OK,)
            del kept[number]
        else:
            version, nbytes = rng.randrange(1 << 30), rng.choice((1, 4096, 9000, BLOCK_BYTES))
            assert append(log, [memory.record(number, version, nbytes)]).statuses == (
                ItemStatus.OK,
            )
            kept[number] = version
        if rng.random() < 0.2:
            log.compact_once(1 << 20)
            log.moved()
    return kept


def found_without(folder, lost, copy):
    """The contents of a copy of a 4+2 log that lacks some directories."""
    shutil.copytree(folder, copy, ignore=lambda *_: [f"disk-{number}" for number in lost])
    log = SegmentLog.open(striped(copy))
    try:
        return contents(log, BLOCK_BYTES)
    finally:
        log.close()
        shutil.rmtree(copy)


def segment_bytes(folder):
    return {path.relative_to(folder): path.read_bytes() for path in folder.glob("*/segment-*")}


def plant_faults(folder, rng, count):
    """Damage so many pages of a closed log: superblocks, headers, data, padding and parity.

    A stripe gets at most two faults, and every eighth one two.
    """
    places = []
    for path in sorted(folder.glob("disk-0/segment-*")):
        pages = path.read_bytes()
        both = layout.with_stripes(pages[:PAGE_BYTES], b"") + layout.with_stripes(
            pages[PAGE_BYTES:FIRST_BATCH], b""
        )
        if (made := layout.current_superblock(both)) and made.end:
            ends = range(0, FIRST_BATCH + (made.end - FIRST_BATCH) // 4, PAGE_BYTES)
            for offset in ends:
                disks = rng.sample(range(6), 1 + (offset // PAGE_BYTES % 8 == 3))
                places += [(folder / f"disk-{disk}" / path.name, offset) for disk in disks]
    for path, offset in rng.sample(places, count):
        with path.open("r+b") as file:
            at, nbytes = rng.choice(
                [(0, PAGE_BYTES), (rng.randrange(128), 1), (rng.randrange(4000), 9)]
            )
            old = os.pread(file.fileno(), nbytes, offset + at)
            os.pwrite(file.fileno(), bytes(b ^ rng.randint(1, 255) for b in old), offset + at)
