"""A catalogue notices lost changes, and makes its missing mirrors again."""

import shutil

import pytest

from dpu_agent.conversations import mirrors
from dpu_agent.conversations.catalogue import SERIAL_FILE
from dpu_agent.conversations.database import DRAFT, FILE
from tests.support.conversations.catalogues import WAL, commit, folders_in, killed, opened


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
    "a bit of the serial": lambda folder: flip_a_bit(folder / SERIAL_FILE),
    "an emptied serial": lambda folder: (folder / SERIAL_FILE).write_bytes(b""),
}


@pytest.mark.hard
@pytest.mark.slow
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
        for path in root.glob(f"*/{SERIAL_FILE}"):
            shutil.copy(path, synced / path.parent.name)
    with opened(synced, parity) as catalogue:
        assert catalogue.causes() == {}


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
