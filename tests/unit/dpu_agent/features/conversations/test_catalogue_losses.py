"""A catalogue notices lost changes, and makes its missing mirrors again."""

import shutil
import sqlite3
from contextlib import closing

import pytest

from dpu_agent.features.conversations import mirrors, serial_file
from dpu_agent.features.conversations.catalogue import DRAFT, FILE, Catalogue
from dpu_agent.features.conversations.mirrors import MirroredCatalogue
from kvlane.control.v1.conversations_pb2 import ConversationRecord

WAL = f"{FILE}-wal"


def folders_in(root, parity):
    folders = [root / str(number) for number in range(parity + 2)]
    for folder in folders:
        folder.mkdir(parents=True, exist_ok=True)
    return folders


def opened(root, parity):
    folders = folders_in(root, parity)
    return closing(MirroredCatalogue(lambda: folders, parity) if parity else Catalogue(folders))


def commit(catalogue, number, *, durable=True):
    record = ConversationRecord()
    record.facts.id = b"%d" % number
    with catalogue.transaction(durable=durable):
        catalogue.save(record, 0, 0)


def killed(tmp_path, parity):
    """Return the files as a kill leaves them, after ten commits."""
    with opened(tmp_path / "running", parity) as catalogue:
        for number in range(10):
            commit(catalogue, number)
        return shutil.copytree(tmp_path / "running", tmp_path / "killed")


def flip_a_bit(path):
    damaged = bytearray(path.read_bytes())
    damaged[len(damaged) * 3 // 4] ^= 1
    path.write_bytes(damaged)


HARMS = {
    "nothing": lambda folder: None,
    "a bit of the journal": lambda folder: flip_a_bit(folder / WAL),
    "a removed journal": lambda folder: (folder / WAL).unlink(),
    "emptied files": lambda folder: [(folder / name).write_bytes(b"") for name in (FILE, WAL)],
    "removed files": lambda folder: [(folder / name).unlink() for name in (FILE, WAL)],
    "a bit of the serial": lambda folder: flip_a_bit(folder / serial_file.FILE),
    "an emptied serial": lambda folder: (folder / serial_file.FILE).write_bytes(b""),
}


@pytest.mark.parametrize("harm", HARMS)
@pytest.mark.parametrize("parity", [0, 1])
def test_exactly_the_lost_commits_are_reported_and_a_mirror_loses_none(tmp_path, parity, harm):
    root = killed(tmp_path, parity)
    HARMS[harm](root / "0")
    with opened(root, parity) as catalogue:
        lost = 10 - len(catalogue.records("1"))
        assert bool(lost) == (not parity and harm != "nothing" and "serial" not in harm)
        assert (catalogue.lost_changes, catalogue.losses) == (lost, bool(lost))
        assert ("conversations_lost" in catalogue.causes()) == bool(lost)
        commit(catalogue, 10)
    with opened(root, parity) as catalogue:
        assert catalogue.causes() == {}


def test_the_loss_of_all_mirrors_is_reported(tmp_path):
    root = killed(tmp_path, 1)
    for path in list(root.glob(f"*/{FILE}*")):
        path.unlink()
    with opened(root, 1) as catalogue:
        assert catalogue.lost_changes == 10


@pytest.mark.parametrize("parity", [0, 1])
def test_a_power_failure_that_undoes_unsynced_changes_is_no_loss(tmp_path, parity):
    with opened(root := tmp_path / "running", parity) as catalogue:
        commit(catalogue, 0)
        synced = shutil.copytree(root, tmp_path / "synced")
        commit(catalogue, 1, durable=False)
        for path in root.glob(f"*/{serial_file.FILE}"):
            shutil.copy(path, synced / path.parent.name)
    with opened(synced, parity) as catalogue:
        assert catalogue.causes() == {}


def test_a_catalogue_of_earlier_releases_has_no_serial_and_gains_one(tmp_path):
    with opened(tmp_path, 0) as catalogue:
        commit(catalogue, 0)
    with closing(sqlite3.connect(tmp_path / "0" / FILE)) as db:
        db.execute("DROP TABLE serial")
    for path in tmp_path.glob(f"*/{serial_file.FILE}"):
        path.unlink()
    with opened(tmp_path, 0) as catalogue:
        commit(catalogue, 1)
        assert (len(catalogue.records("1")), catalogue.causes()) == (2, {})
    assert serial_file.noted_serial([tmp_path / "1"]) == 1


def test_a_missing_mirror_is_a_condition_until_a_directory_takes_it(tmp_path, monkeypatch):
    monkeypatch.setattr(mirrors, "_RETRY_S", 0)
    obstacles = [folder / DRAFT for folder in folders_in(tmp_path, 1)[1:]]
    for obstacle in obstacles:
        obstacle.mkdir()
    with opened(tmp_path, 1) as catalogue:
        commit(catalogue, 0)
        assert "cannot be copied" in catalogue.causes()["mirror_missing"]
        obstacles[1].rmdir()
        catalogue.follow_directories()
        assert (catalogue.causes(), len(list(tmp_path.glob(f"*/{FILE}")))) == ({}, 2)
