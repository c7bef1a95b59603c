"""Damage beyond repair in a real agent's files: it is told, and a backup keeps what it took."""

import pytest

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

ALL = list(range(20))


def damage(folder, number, part):
    """Overwrite some bytes of a block, or of the header before it, in each directory."""
    begin = blocks_of([number]).tobytes()[:8]
    for path in folder.glob("*/segment-*"):
        if (at := path.read_bytes().find(begin)) >= 0:
            with path.open("r+b") as file:
                file.seek(at - 4096 * (part == "header"))
                file.write(b"????????")


def store_singly(agent):
    for number in [*ALL, 99]:
        assert not store(agent, [number]).any()


def is_scrub_clean(agent):
    try:
        return run(agent, "storage scrub")
    except AssertionError:
        return False


@pytest.mark.parametrize(
    ("part", "finder"), [("block", "scrub"), ("block", "read"), ("header", "start")]
)
def test_the_last_backup_before_a_loss_outlasts_pruning_until_it_is_restored(
    tmp_path, part, finder
):
    options = *disks(tmp_path / "files"), target_in(tmp_path / "target")
    with running(*options) as agent:
        store_singly(agent)
        whole = run(agent, "backup create")["backup"]
    damage(tmp_path / "files", 1, part)
    if part == "header":
        (tmp_path / "files/disk-0/accept-loss").touch()
    with running(*options) as agent:
        if finder == "scrub":
            scrubbed = run(agent, "storage scrub", 1)
            assert (scrubbed["damaged_blocks"], whole in scrubbed["notes"][-1]) == (1, True)
        elif finder == "read":
            assert found(agent, [1]) == []
        wait_until(lambda: "files_damaged" in stats(agent).conditions)
        assert [run(agent, "backup create")["blocks"] for _ in range(2)] == [20, 20]
        wait_until(lambda: is_scrub_clean(agent))
        wait_until(lambda: "files_damaged" not in stats(agent).conditions)
        assert "before a loss" in run(agent, "backup prune --keep 1")["notes"][0]
        agent.process.terminate()
        agent.process.wait()
    with running(*options) as agent:
        assert run(agent, "backup prune --keep 1")["kept"] == 2
        assert [each["is_spared"] for each in run(agent, "backup list")["backups"]] == [True, False]
        assert whole in run(agent, "storage scrub")["notes"][0]
        assert (run(agent, f"backup restore {whole}")["blocks"], found(agent, ALL)) == (1, ALL)
        assert run(agent, "backup create")["blocks"] == 21
        assert run(agent, "backup prune --keep 1")["kept"] == 1


@pytest.mark.parametrize("compression", ["none", "zstd"])
@pytest.mark.parametrize("part", ["block", "header"])
def test_a_scrub_writes_again_what_only_the_running_agent_still_has(tmp_path, part, compression):
    options = *disks(tmp_path / "files"), f"--set=nvme.compression={compression}"
    with running(*options) as agent:
        store_singly(agent)
        delete(agent, ALL[-2:])
        damage(tmp_path / "files", 1, part)
        scrubbed = run(agent, "storage scrub", exit_code=part == "header")
        assert scrubbed["renewed_blocks"] == 1
        wait_until(lambda: is_scrub_clean(agent))
    with running(*options, target_in(tmp_path / "target")) as agent:
        assert found(agent, ALL) == ALL[:-2]
        assert run(agent, "backup create")["persistent_blocks"] == 19
        delete(agent, ALL[:-2])
        assert run(agent, "backup restore --tenant team-a")["blocks"] == 18


@pytest.mark.parametrize(
    "loss",
    [pytest.param("damaged block", marks=pytest.mark.hard), "less room", "emptied catalogue"],
)
def test_a_loss_spares_its_backup_though_the_target_was_away_until_a_kill(tmp_path, loss):
    files, target = tmp_path / "files", tmp_path / "target"
    options = [*disks(files), "--nvme-segment=1MiB", target_in(target)]
    with running(*options) as agent, host(agent) as dpu:
        store_singly(agent)
        store(agent, range(100, 700 if loss == "less room" else 101))
        said = say(dpu.conversation("a"), 0, 40)
        whole = run(agent, "backup create")["backup"]
    target.rename(tmp_path / "away")
    if loss == "damaged block":
        damage(files, 1, "block")
    elif loss == "less room":
        options[1] = "--nvme-capacity=16MiB"
        (files / "disk-0" / "accept-loss").touch()
    else:
        for path in files.glob("*/conversations.db*"):
            path.write_bytes(b"")
    with running(*options) as agent, host(agent) as dpu:
        if loss == "damaged block":
            assert found(agent, [1]) == []
        elif loss == "emptied catalogue":
            for turn in range(3):
                say(dpu.conversation("a"), 100 + turn, 1)
    (tmp_path / "away").rename(target)
    if loss == "less room":  # the kill may have come before the deletions were synced
        (files / "disk-0" / "accept-loss").touch()
    with running(*options) as agent, host(agent) as dpu:
        run(agent, "backup create")
        if loss == "emptied catalogue":
            assert "begun anew" in run(agent, f"backup restore {whole}")["notes"][-1]
        assert whole in run(agent, "backup prune --keep 1")["notes"][0]
        if loss == "emptied catalogue":
            dpu.conversation("a").drop()
            run(agent, f"backup restore {whole}")
            assert heard(dpu.conversation("a")) == said
            assert run(agent, "backup prune --keep 1")["kept"] == 1
