"""The journal's file gives back what was written, after cuts, damage and lost directories."""

import pytest

from dpu_agent.features.cluster.journal_file import NAME, JournalFile
from kvlane.cluster.v1.gossip_pb2 import Deletion, Journal
from kvlane.errors import StorageError

PARTS = [Journal(serial=n, deletions=[Deletion(id=n, keys=bytes([n]) * 32)]) for n in (1, 2, 3)]


def written(*directories):
    file = JournalFile(directories, 7)
    for directory in directories:
        directory.mkdir(exist_ok=True)
    for number, part in enumerate(PARTS):
        assert file.write(part, whole=not number)
    return file


def read(*directories, files_id=7):
    return JournalFile(directories, files_id).read(list(map(str, directories)))


def test_a_cut_after_the_first_record_costs_only_the_last(tmp_path):
    written(tmp_path)
    raw, record_bytes = (tmp_path / NAME).read_bytes(), 8 + PARTS[0].ByteSize()
    for length in range(16 + record_bytes, len(raw) + 1):
        (tmp_path / NAME).write_bytes(raw[:length])
        assert read(tmp_path) == PARTS[: (length - 16) // record_bytes]


@pytest.mark.parametrize("at", [0, 4, 20, 30, 90])
def test_damage_is_named_unless_another_directory_has_a_sound_copy(tmp_path, at):
    written(one := tmp_path / "one", other := tmp_path / "other")
    raw = bytearray((one / NAME).read_bytes())
    raw[at] ^= 2
    (one / NAME).write_bytes(raw)
    assert read(one, other) == PARTS
    with pytest.raises(StorageError, match="damaged or of a newer release"):
        read(one)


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
