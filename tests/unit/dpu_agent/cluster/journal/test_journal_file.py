"""The journal's file gives back what was written, after cuts, damage and lost directories."""

import pytest

from dpu_agent.cluster.journal.journal_file import NAME, JournalFile
from kvlane.cluster.v1.gossip_pb2 import Deletion, Journal
from kvlane.errors import StorageError

PARTS = [Journal(serial=n, deletions=[Deletion(id=n, keys=bytes([n]) * 32)]) for n in (1, 2, 3)]
VERSION_1 = bytes.fromhex(
    "4b56444a0100000007000000000000002f0000009862ac783a2b0901000000000000002220010101010101010101"
    "010101010101010101010101010101010101010101010158012f000000116524963a2b0902000000000000002220"
    "020202020202020202020202020202020202020202020202020202020202020258022f00000096675ccc3a2b0903"
    "00000000000000222003030303030303030303030303030303030303030303030303030303030303035803"
)


def written(*directories):
    file = JournalFile(directories, 7)
    for directory in directories:
        directory.mkdir(exist_ok=True)
    for number, part in enumerate(PARTS):
        assert file.write(part, whole=not number)
    return file


def read(*directories, files_id=7):
    return JournalFile(directories, files_id).read(list(map(str, directories)))


def test_a_crash_within_an_append_costs_only_that_record(tmp_path):
    file, path = written(tmp_path), tmp_path / NAME
    before = path.read_bytes()
    assert file.write(PARTS[0], whole=False)
    record = path.read_bytes()[len(before) :]
    for length in range(len(record)):
        path.write_bytes(before + record[:length])
        assert read(tmp_path) == PARTS


@pytest.mark.slow
def test_each_flipped_bit_and_each_cut_is_named_unless_another_mirror_is_sound(tmp_path):
    written(one := tmp_path / "one", other := tmp_path / "other")
    raw = (one / NAME).read_bytes()
    number = int.from_bytes(raw, "big")
    flipped = [(number ^ 1 << bit).to_bytes(len(raw), "big") for bit in range(8 * len(raw))]
    for damaged in [*flipped, *(raw[:length] for length in range(len(raw)))]:
        (one / NAME).write_bytes(damaged)
        assert read(one, other) == PARTS
        with pytest.raises(StorageError, match="damaged or of a newer release"):
            read(one)


def test_a_journal_of_version_1_opens_whole_or_without_a_cut_record(tmp_path):
    (tmp_path / NAME).write_bytes(VERSION_1)
    assert read(tmp_path) == PARTS
    (tmp_path / NAME).write_bytes(VERSION_1[:-3])
    assert read(tmp_path) == PARTS[:2]
    (tmp_path / NAME).write_bytes(VERSION_1[:90] + b"?" + VERSION_1[91:])
    with pytest.raises(StorageError, match="damaged"):
        read(tmp_path)


def test_a_scrub_copies_a_sound_mirror_or_else_asks_for_the_whole_journal(tmp_path):
    file = written(one := tmp_path / "one", other := tmp_path / "other")
    damaged = (one / NAME).read_bytes()[:-1] + b"?"
    (one / NAME).write_bytes(damaged)
    assert (file.scrub(), file.scrub(), read(one), file.lacks_changes) == (1, 0, PARTS, False)
    for folder in one, other:
        (folder / NAME).write_bytes(damaged)
    assert (file.scrub(), file.lacks_changes) == (2, True)


def test_a_mirror_that_fails_is_named_until_a_retry_has_written_it(tmp_path):
    file = written(one := tmp_path / "one", tmp_path / "other")
    (obstacle := one / f".{NAME}.new").mkdir()
    assert file.write(PARTS[2], whole=True)
    file.retry()
    assert str(one / NAME) in file.failures()[0]
    obstacle.rmdir()
    file.retry()
    assert (file.failures(), read(one)) == ([], PARTS[2:])


def test_a_rebuilt_directory_gets_a_mirror(tmp_path):
    file = written(one := tmp_path / "one", tmp_path / "other")
    (one / NAME).unlink()
    file.add_folder(one)
    assert read(one) == PARTS


def test_the_journal_of_wiped_files_is_ignored(tmp_path):
    written(tmp_path)
    assert read(tmp_path, files_id=8) == []


def test_a_replaced_directory_gets_the_whole_journal_and_a_missing_one_is_passed_over(tmp_path):
    file = written(one := tmp_path / "one", tmp_path / "other")
    assert not file.needs_whole(1000)
    (one / NAME).unlink()
    assert file.needs_whole(1000)
    one.rmdir()
    assert (file.needs_whole(1000), file.write(PARTS[0], whole=False)) == (False, True)
