"""Without parity, a lost segment never brings deleted blocks back or costs its backup unasked."""

import shutil

import pytest

from host_driver import AdminClient
from tests.support.backup.backups import (
    blocks_of,
    delete,
    disks,
    found,
    run,
    running,
    store,
    target_in,
)
from tests.support.conversations.chats import heard, host, say, stats
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

EARLY, DELETED, LATE = list(range(10)), [0, 1], list(range(10, 20))
KEPT = [number for number in EARLY + LATE if number not in DELETED]
HEAD_BYTES = 8192


def segment_with(folder, number):
    block = blocks_of([number]).tobytes()
    return next(path for path in folder.rglob("segment-*") if block in path.read_bytes())


def overwrite(path, raw, offset=0):
    with path.open("r+b") as file:
        file.seek(offset)
        file.write(raw)


def roll_back(path, older):
    shutil.rmtree(path.parent)
    shutil.copytree(older / path.parent.name, path.parent)


HARMS = {
    "removed": lambda path, _: path.unlink(),
    "zeroed head": lambda path, _: overwrite(path, bytes(HEAD_BYTES)),
    "older file": lambda path, older: shutil.copy(older / path.parent.name / path.name, path),
    "older directory": roll_back,
}


@pytest.fixture
def options(tmp_path):
    """The options of a killed agent, whose last backup has ``KEPT``."""
    options = *disks(tmp_path / "files", 2, capacity="8MiB"), target_in(tmp_path / "target")
    with running(*options) as agent:
        store(agent, EARLY)
    shutil.copytree(tmp_path / "files", tmp_path / "older")
    with running(*options) as agent:
        store(agent, LATE)
        delete(agent, DELETED)
        run(agent, "backup create")
    return options


def refusal_of(options):
    with pytest.raises(AssertionError, match="did not start") as refusal, running(*options):
        pass
    return str(refusal.value)


def require_reported_and_spared(options, tmp_path):
    (last,) = (tmp_path / "target/backups").iterdir()
    with running(*options) as agent:
        wait_until(lambda: "files_damaged" in stats(agent).conditions)
    with running(*options) as agent:
        store(agent, [99])
        run(agent, "backup create")
        run(agent, "backup prune --keep 1")
        run(agent, f"backup restore {last.name}")
        assert found(agent, KEPT) == KEPT


@pytest.mark.parametrize("harm", HARMS)
def test_a_lost_segment_stops_each_start_until_the_operator_accepts_it(tmp_path, options, harm):
    HARMS[harm](segment_with(tmp_path / "files", EARLY[-1]), tmp_path / "older")
    consent = tmp_path / "files/disk-0/accept-loss"
    for _ in range(2):
        assert f"touch {consent}" in refusal_of(options)
    consent.touch()
    require_reported_and_spared(options, tmp_path)
    assert not consent.exists()


def test_a_damaged_record_of_a_deletion_needs_consent_once(tmp_path):
    options = disks(tmp_path / "files", capacity="8MiB")
    with running(*options) as agent:
        store(agent, EARLY)
        delete(agent, DELETED[:1])
    path = segment_with(tmp_path, EARLY[0])
    overwrite(path, b"????", len(path.read_bytes().rstrip(b"\0")) - 4)
    assert "damaged batch headers" in refusal_of(options)
    (path.parent / "accept-loss").touch()
    for _ in range(2):
        with running(*options) as agent:
            assert found(agent, EARLY[1:]) == EARLY[1:]


@pytest.mark.hard
def test_damage_to_the_last_block_before_a_kill_is_no_torn_write(tmp_path):
    options = disks(tmp_path / "files", capacity="8MiB")
    with running(*options) as agent:
        store(agent, EARLY[:2])
    path = segment_with(tmp_path, EARLY[1])
    overwrite(path, b"????", path.read_bytes().index(blocks_of([EARLY[1]]).tobytes()))
    with running(*options) as agent:
        assert found(agent, EARLY[:2]) == EARLY[:1]
        wait_until(lambda: "files_damaged" in stats(agent).conditions)


def test_a_segment_that_is_renamed_as_damaged_is_a_reported_loss(tmp_path, options):
    overwrite(path := segment_with(tmp_path / "files", EARLY[-1]), b"\xff" * HEAD_BYTES)
    assert f"rename it to {path.name}.damaged" in refusal_of(options)
    path.rename(f"{path}.damaged")
    require_reported_and_spared(options, tmp_path)


@pytest.mark.parametrize("page", range(2))
def test_one_damaged_superblock_of_an_open_segment_loses_nothing(tmp_path, options, page):
    overwrite(segment_with(tmp_path / "files", EARLY[-1]), b"\xff" * 8, page * 4096 + 40)
    with running(*options) as agent:
        assert found(agent, EARLY + LATE) == KEPT


def test_a_scrub_writes_the_blocks_of_overwritten_batches_again(tmp_path):
    options = disks(tmp_path / "files", capacity="8MiB")
    with running(*options) as agent:
        store(agent, EARLY)
        path = segment_with(tmp_path, EARLY[0])
        overwrite(path, bytes(path.stat().st_size - HEAD_BYTES), HEAD_BYTES)
        scrubbed = run(agent, "storage scrub", 1)
        assert (scrubbed["renewed_blocks"], scrubbed["damaged_blocks"]) == (len(EARLY), 0)
        wait_until(lambda: not AdminClient(agent.control).scrub().is_flawed)
    with running(*options) as agent:
        assert found(agent, EARLY) == EARLY


def test_a_catalogue_that_is_removed_under_its_agent_is_written_again(tmp_path):
    options = disks(tmp_path / "files", capacity="8MiB")
    with running(*options) as agent, host(agent) as dpu:
        said = say(chat := dpu.conversation("a"), 0, 40)
        (path := tmp_path / "files/disk-0/conversations.db").unlink()
        wait_until(path.exists)
        said += say(chat, 1, 40)
    with running(*options) as agent, host(agent) as dpu:
        assert heard(dpu.conversation("a")) == said


def test_a_file_that_was_set_aside_is_no_consent_to_a_later_loss(tmp_path, options):
    path = segment_with(tmp_path / "files", LATE[-1])
    aside = path.rename(f"{path}.damaged")
    with running(*options) as agent:
        store(agent, [99])
    segment_with(tmp_path / "files", 99).unlink()
    aside.touch()  # as a copy of the directory does
    assert "accept-loss" in refusal_of(options)
    assert aside.exists()
