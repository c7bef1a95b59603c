"""The lanes together keep fewer requests in flight than a device's queue takes."""

import os
from contextlib import closing

import pytest

from dpu_agent.data.tiering.ssd_state import QUEUE_DEPTH
from dpu_agent.tiers.ssd import device_queues
from dpu_agent.tiers.ssd.device_queues import queues_below
from tests.support.storage.reading_lane import LONGEST_BYTES, ReadingLane

THREAD_REQUESTS = 24


class Sysfs:
    """Block devices as Linux lists them."""

    def __init__(self, folder):
        self.folder = folder

    def disk(self, name, depth, queues=1, longest_kib=1280):
        disk = self.folder / "devices" / name
        (disk / "queue").mkdir(parents=True)
        (disk / "queue/nr_requests").write_text(f"{depth}\n")
        (disk / "queue/max_sectors_kb").write_text(f"{longest_kib}\n")
        for number in range(queues):
            (disk / f"mq/{number}").mkdir(parents=True)
        return disk

    def partition(self, disk):
        (part := disk / f"{disk.name}1").mkdir()
        (part / "partition").write_text("1\n")
        return part

    def stack(self, name, *lower, links="slaves"):
        """Such a device has no queue, whatever its nr_requests says."""
        (folder := self.disk(name, 4, queues=0) / links).mkdir()
        for each in lower:
            (folder / each.name).symlink_to(each)
        return folder.parent

    def mount(self, device):
        number = self.folder.stat().st_dev
        (self.folder / f"{os.major(number)}:{os.minor(number)}").symlink_to(device)

    def shares(self, lanes, directories=1):
        found = queues_below([self.folder] * directories, THREAD_REQUESTS)
        return sorted(each.share(lanes) for each in found)


@pytest.fixture
def sysfs(tmp_path, monkeypatch):
    monkeypatch.setattr(device_queues, "BY_NUMBER", tmp_path)
    return Sysfs(tmp_path)


@pytest.mark.parametrize(
    ("disk", "lanes", "share"),
    [
        (("nvme0n1", 1023, 16), 32, 499),
        (("nvme0n1", 63, 2), 3, 19),
        (("vda", 256), 8, 29),
        (("sda", 64), 8, 5),
        (("sda", 64, 16), 8, 5),
        (("sda", 64, 1, 64), 4, 5),
        (("sda", 32), 2, 8),
    ],
)
def test_lanes_share_what_the_threads_leave(sysfs, disk, lanes, share):
    sysfs.mount(sysfs.disk(*disk))
    assert sysfs.shares(lanes) == [share]


def test_each_directory_on_a_disk_has_threads(sysfs):
    sysfs.mount(sysfs.partition(sysfs.disk("sda", 256)))
    assert sysfs.shares(1, directories=3) == [256 - 3 * THREAD_REQUESTS]


def test_the_disks_below_a_volume_count(sysfs):
    paths = sysfs.stack("nvme0n1", sysfs.disk("nvme0c0n1", 124), links="multipath")
    array = sysfs.stack("md0", sysfs.partition(sysfs.disk("sda", 64)), paths)
    sysfs.mount(sysfs.stack("dm-0", array))
    assert sysfs.shares(1) == [40, 100]


def test_an_unreadable_queue_depth_sets_no_limit(sysfs):
    assert sysfs.shares(1) == []
    assert queues_below([sysfs.folder / "lost"], THREAD_REQUESTS) == []
    sysfs.mount(sysfs.disk("sda", "unreadable"))
    assert sysfs.shares(1) == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("disk", "alone", "of_three"),
    [(("sda", 12), 6, 2), (("sda", 4), 2, 1), (("nvme0n1", 1023), QUEUE_DEPTH, QUEUE_DEPTH)],
)
def test_a_lane_keeps_to_its_share_as_others_come_and_go(sysfs, tmp_path, disk, alone, of_three):
    def most_in_flight(numbers):
        with lane.stalled():
            lane.begin_reads(numbers)
            for _ in range(2 * QUEUE_DEPTH):
                lane.turn()
            in_flight = lane.reader.count("in_flight")
        assert lane.found(numbers) == numbers
        return in_flight

    sysfs.mount(sysfs.disk(*disk))
    short = list(range(100, 100 + QUEUE_DEPTH + 1))
    with ReadingLane(tmp_path) as lane:
        lane.put_on_ssd([1], LONGEST_BYTES)
        lane.put_on_ssd(short, 100)
        new_reader = lane.files.lane_reads.new_reader
        with closing(new_reader(1, -1)), closing(new_reader(1, -1)):
            assert most_in_flight([1]) == min(of_three, 8)
        assert most_in_flight(short) == alone
        assert lane.files.counters()["nvme_lane_reads_repeated"] == 0
        lane.require_no_leak()
