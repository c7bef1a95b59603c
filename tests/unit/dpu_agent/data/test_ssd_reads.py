"""A lane reads sound blocks from SSD by itself, and leaves all others to the tier thread."""

import os

import numpy as np
import pytest

from dpu_agent.data.tiering.ssd_state import QUEUE_DEPTH, STALL_NS
from dpu_agent.segments.layout import FIRST_BATCH, PAGE_BYTES
from dpu_agent.segments.volume import segment_files
from kvlane.capsule import KeyStatus, Opcode
from tests.support.agent.capsule_host import key_array
from tests.support.storage.reading_lane import LONGEST_BYTES, MEMORY_BYTES, ReadingLane

SOME = [1, 2, 3, 4]


@pytest.fixture
def lane(tmp_path):
    with ReadingLane(tmp_path) as lane:
        lane.put_on_ssd(SOME)
        yield lane
        lane.require_no_leak()


def left_to_the_tier_thread(lane):
    lane.turn_until(lambda: lane.tiers.awaited)
    return lane.tiers.awaited.pop()


def abandon(lane):
    lane.server.close(lane.host.session)


@pytest.mark.slow
@pytest.mark.parametrize(("directories", "parity"), [(1, 0), (3, 0), (3, 1), (5, 2)])
def test_blocks_of_any_length_are_read_without_python(tmp_path, directories, parity):
    lengths = [1, 4095, 4096, 4097, 5 * 4096, (128 << 10) + 1, 97 * 4096, LONGEST_BYTES - 1]
    numbers = list(range(len(lengths)))
    with ReadingLane(tmp_path, directories, parity=parity) as lane:
        for number in numbers:
            lane.put_on_ssd([number], lengths[number])
        lane.ask(numbers)
        assert lane.found(numbers) == numbers
        assert lane.files.counters()["nvme_lane_reads"] == len(numbers)
        assert (lane.tiers.awaited, lane.reader.count("failed")) == ([], 0)
        lane.require_no_leak()


@pytest.mark.slow
def test_a_retrieve_larger_than_memory_evicts_its_own_pieces_also_after_a_restart(tmp_path):
    numbers = list(range(2 * MEMORY_BYTES // (256 << 10)))
    with ReadingLane(tmp_path) as first:
        first.put_on_ssd(numbers, 256 << 10)
    with ReadingLane(tmp_path) as lane:
        lane.lengths = first.lengths
        lane.ask(numbers)
        assert lane.found(numbers) == numbers
        assert lane.tiers.awaited == []
        lane.require_no_leak()


def test_two_commands_share_one_read(lane):
    other = lane.attach(2)
    lane.ask(SOME, other)
    lane.ask([*SOME, 1])
    assert (lane.found([*SOME, 1]), lane.found(SOME, other)) == ([*SOME, 1], SOME)
    assert lane.files.moves.promoted == len(SOME)


def test_a_match_prefetches_and_its_retrieve_reads_nothing_again(lane):
    lane.host.send(Opcode.MATCH, key_array(*SOME))
    assert lane.response().result == len(SOME)
    lane.ask(SOME)
    assert lane.found(SOME) == SOME
    moves = lane.files.moves
    assert (moves.promoted, moves.prefetched, lane.top.guesses().useful) == (4, 4, 4)
    assert lane.tiers.noticed == []


def test_the_tier_thread_takes_the_guesses_of_lanes_that_have_lost_their_files(tmp_path):
    with ReadingLane(tmp_path, 4, parity=2) as lane:
        lane.put_on_ssd(SOME)
        lane.top.let_wait(1)  # no guess is followed while a STORE waits
        lane.host.send(Opcode.MATCH, key_array(*SOME))
        assert lane.response().result == len(SOME)
        lane.files.log.stripes.directories.lose({0: OSError(5, "Input/output error")})
        lane.files.health()
        lane.top.let_wait(0)
        lane.later_ns = 10_000_000
        lane.turn()
        assert not lane.files.mover.guess_queue.is_empty
        lane.move(lambda: lane.files.moves.prefetched + lane.files.moves.prefetch_skipped == 4)
        assert (lane.files.moves.prefetched, lane.reader.count("prefetched")) == (4, 0)
        lane.require_no_leak()


@pytest.mark.slow
def test_prefetch_keeps_to_its_rate_and_to_an_eighth_of_memory(tmp_path):
    numbers = list(range(12))
    for rate, expected in ((1, 1), (0, MEMORY_BYTES // 8 // (128 << 10))):
        (folder := tmp_path / str(rate)).mkdir()
        with ReadingLane(folder, prefetch_bytes_per_s=rate) as lane:
            lane.put_on_ssd(numbers, 128 << 10)
            lane.host.send(Opcode.MATCH, key_array(*numbers))
            lane.turn_until(
                lambda lane=lane, expected=expected: lane.files.moves.prefetched >= expected
            )
            for _ in range(100):
                lane.turn()
            lane.require_no_leak()
            assert lane.files.moves.prefetched == expected


def test_a_delete_during_a_read_frees_the_key_at_once_and_publishes_nothing(lane):
    lane.begin_reads(SOME)
    lane.delete([2])
    slots, statuses = lane.top.reserve(key_array(2), np.array([100]), evicts=False)
    assert statuses.tolist() == [KeyStatus.OK]
    lane.top.abort(slots)
    assert lane.found(SOME) == [1, 3, 4]
    assert lane.top.exist(key_array(2)).tolist() == [KeyStatus.NOT_FOUND]


def test_a_block_that_is_stored_anew_during_a_read_keeps_its_new_bytes(lane):
    lane.begin_reads([1])
    lane.delete([1])
    lane.put_on_ssd([1], 5000)
    assert lane.response().results["length"].tolist() == [5000]
    assert lane.top.stats().bytes == 5000


def test_a_store_during_a_read_gets_the_key_because_the_ssd_may_evict_it(lane):
    lane.begin_reads([1])
    slots, statuses = lane.top.reserve(key_array(1), np.array([100]))
    assert statuses.tolist() == [KeyStatus.OK]
    lane.top.abort(slots)
    assert lane.found([1]) == [1]


@pytest.mark.slow
def test_a_stall_sends_queued_and_new_reads_to_the_tier_thread(lane):
    lane.reader.limit(QUEUE_DEPTH)  # whatever this machine's disk takes
    lane.put_on_ssd(stuck := list(range(100, 100 + QUEUE_DEPTH)), 100)
    other = lane.attach(2)
    with lane.stalled():
        lane.ask(stuck)
        lane.turn_until(lambda: lane.reader.count("in_flight") == QUEUE_DEPTH)
        lane.ask([1], other)
        lane.turn_until(lambda: lane.top.stats().writing > QUEUE_DEPTH)
        lane.later_ns = 2 * STALL_NS
        assert left_to_the_tier_thread(lane).keys.tolist() == key_array(1).tolist()
        lane.ask([2], other)
        assert left_to_the_tier_thread(lane).keys.tolist() == key_array(2).tolist()
        assert lane.top.stats().writing == QUEUE_DEPTH
    assert lane.found(stuck) == stuck
    lane.server.close(other.session)


def test_an_outdated_copy_is_not_published(lane):
    lane.begin_reads([1])
    lane.files.outdate(key_array(1), are_outdated=True)
    left_to_the_tier_thread(lane)
    assert lane.top.stats().blocks == 0
    abandon(lane)


def test_a_host_that_dies_during_a_read_leaves_no_pin(lane):
    lane.begin_reads(SOME)
    abandon(lane)
    lane.host = lane.attach(3)
    lane.ask(SOME)
    assert lane.found(SOME) == SOME


def test_a_segment_that_compaction_frees_during_a_read_is_not_trusted(tmp_path):
    with ReadingLane(tmp_path) as lane:
        lane.put_on_ssd(range(12), 256 << 10)
        lane.delete(range(1, 11))
        lane.begin_reads([0])
        while not lane.files.log.compact_once(1 << 30).freed_segments:
            lane.files.mover.step(0)
        awaited = left_to_the_tier_thread(lane)
        assert (lane.reader.count("failed"), lane.top.stats().blocks) == (1, 0)
        lane.server.resume(awaited, 0)
        assert lane.found([0]) == [0]
        lane.require_no_leak()


@pytest.mark.slow
@pytest.mark.parametrize("damage", ["a changed byte", "a short file"])
def test_a_failed_read_sends_no_byte_and_goes_to_the_tier_thread(lane, damage):
    path = max(segment_files(lane.paths[0]), key=lambda each: any(each.read_bytes()[FIRST_BATCH:]))
    if damage == "a short file":
        os.truncate(path, FIRST_BATCH + 2 * PAGE_BYTES)
    else:
        with path.open("r+b") as file:
            file.seek(FIRST_BATCH + PAGE_BYTES)
            file.write(b"wrong")
            file.flush()  # Linux refuses RWF_NOWAIT for a direct read of dirty pages
            os.fsync(file.fileno())
    lane.ask([1])
    assert left_to_the_tier_thread(lane).keys.tolist() == key_array(1).tolist()
    assert lane.files.counters()["nvme_lane_reads_repeated"] == 1
    assert bool(lane.files.health().read_failure) == (damage == "a short file")
    assert not lane.host.memory.any()
    abandon(lane)


def test_a_promoted_block_keeps_its_stamp(lane):
    cold = lane.files.store
    slots = cold.pin(key_array(1), 0)
    cold.stamps.lift(slots, np.array([77]))
    cold.unpin(slots, cold.generations(slots))
    lane.ask([1, 2])
    assert lane.found([1, 2]) == [1, 2]
    slots = lane.top.pin(key_array(1, 2), 0)
    assert lane.top.stamps.of(slots).tolist() == [77, 0]
    lane.top.unpin(slots, lane.top.generations(slots))


def test_a_lost_directory_keeps_the_lanes_away_until_its_rebuild(tmp_path):
    with ReadingLane(tmp_path, 4, parity=2) as lane:
        lane.put_on_ssd(SOME)
        lane.begin_reads(SOME)
        lane.files.log.stripes.directories.lose({0: OSError(5, "Input/output error")})
        lane.files.health()  # this closes the directory's files
        awaited = left_to_the_tier_thread(lane)
        assert lane.files.counters()["nvme_lane_reads_off"] == 1
        lane.files.log.stripes.rebuild(lambda _: None, lambda *_: None)
        lane.server.resume(awaited, 0)
        assert lane.found(SOME) == SOME
        assert lane.files.counters()["nvme_lane_reads_off"] == 0


def test_files_without_o_direct_are_left_to_the_tier_thread_with_a_warning(tmp_path, caplog):
    with ReadingLane(tmp_path, direct="off") as lane:
        lane.put_on_ssd([1])
        lane.ask([1])
        left_to_the_tier_thread(lane)
        assert lane.files.counters()["nvme_lane_reads_off"] == 1
    assert "without O_DIRECT" in caplog.text
