"""The request queues of the devices below the nvme tier, and each lane's share of them.

On ext4 and XFS, a read that finds its device's queue full blocks its submitter despite
``RWF_NOWAIT`` (axboe/liburing#826 and #1184). So the lanes together must not fill one.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from dpu_agent.data.tiering.ssd_state import REQUEST_PAGES
from dpu_agent.segments.layout import PAGE_BYTES
from kvlane.base.system.processors import text_of

BY_NUMBER = Path("/sys/dev/block")
_REQUEST_KIB = REQUEST_PAGES * PAGE_BYTES >> 10


@dataclass(frozen=True, slots=True)
class DeviceQueues:
    """The room that one device has for the lanes."""

    requests: int
    """The lanes' requests that one of its queues takes."""
    count: int

    def share(self, lanes: int) -> int:
        """Return the requests that each of so many lanes may have in flight."""
        return self.requests // -(-lanes // self.count)


def queues_below(directories: Iterable[Path], thread_requests: int) -> list[DeviceQueues]:
    """Return the devices whose depth sysfs tells.

    Other threads have ``thread_requests`` in flight for each directory. Up to half a queue is left
    to them.
    """
    directories_on: Counter[Path] = Counter()
    for directory in directories:
        with suppress(OSError):  # parity stands in for a lost directory
            number = directory.stat().st_dev
            directories_on.update({*_disks(BY_NUMBER / f"{os.major(number)}:{os.minor(number)}")})
    found = (_queues_of(disk, thread_requests * count) for disk, count in directories_on.items())
    return [each for each in found if each is not None]


def _disks(device: Path) -> Iterator[Path]:
    """Yield a device, or a partition's, if it queues requests; and so for all below it."""
    device = device.resolve()
    if (device / "partition").exists():
        device = device.parent
    if (device / "mq").is_dir():
        yield device
    for lower in (*device.glob("slaves/*"), *device.glob("multipath/*")):
        yield from _disks(lower)


def _queues_of(disk: Path, thread_requests: int) -> DeviceQueues | None:
    if not (depth := _number_in(disk / "queue/nr_requests")):
        return None
    longest_kib = _number_in(disk / "queue/max_sectors_kb") or _REQUEST_KIB
    pieces = -(-_REQUEST_KIB // longest_kib)
    # Each queue of NVMe has the whole depth, for its processors. Those of SCSI may share one.
    count = len([*disk.glob("mq/*")]) if disk.name.startswith("nvme") else 1
    requests = depth - min(thread_requests, depth // 2)
    return DeviceQueues(requests // pieces, max(count, 1))


def _number_in(path: Path) -> int:
    text = text_of(path)
    return int(text) if text.isdecimal() else 0
