"""A restart with other settings keeps the blocks of most worth."""

import shutil
from contextlib import closing

import pytest

from host_driver.control import ControlClient
from tests.support.backup.backups import disks, found, run, running, store, target_in
from tests.support.conversations.chats import heard, host, say
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow


def conditions_of(agent):
    with closing(ControlClient(agent.control)) as control:
        return control.stats().conditions


@pytest.mark.parametrize("parity", [0, 1])
@pytest.mark.parametrize("persistent_blocks", [100, 700])
def test_less_room_keeps_held_and_then_persistent_blocks(tmp_path, parity, persistent_blocks):
    def options(mebibytes):
        files = disks(tmp_path / "files", 1 + 2 * parity, parity, f"{mebibytes >> parity}MiB")
        return *files, "--set=nvme.segment_bytes=1MiB", target_in(tmp_path / "target")

    kept, cache = list(range(persistent_blocks)), list(range(1000, 1600))
    with running(*options(64)) as agent, host(agent) as dpu:
        store(agent, cache, persistent=False)
        assert not store(agent, kept).any()
        (chat := dpu.conversation("a")).hold(3600)
        said = say(chat, 0, 400)
        run(agent, "backup create")
    (consent := tmp_path / "files/disk-0/accept-loss").touch()
    with running(*options(16)) as agent, host(agent) as dpu:
        assert not consent.exists()
        assert heard(dpu.conversation("a")) == said
        assert len(found(agent, cache)) < len(cache)
        is_lossy = found(agent, kept) != kept
        assert is_lossy == (persistent_blocks == 700)
        if is_lossy:
            wait_until(lambda: "blocks_discarded" in conditions_of(agent))
        run(agent, "backup create")
        assert run(agent, "backup list")["backups"][0]["is_spared"] == is_lossy


def test_a_directory_that_an_idle_run_has_missed_stands_in_for_another(tmp_path):
    files = disks(tmp_path / "files", 3, 1)
    with running(*files) as agent, host(agent) as dpu:
        store(agent, range(5))
        (chat := dpu.conversation("a")).hold(3600)
        said = say(chat, 0, 100)
        dpu.close()
        agent.process.terminate()  # after a kill, the absent directory may have torn pages
        agent.process.wait()
    absent, dead, _ = sorted((tmp_path / "files").iterdir())
    absent.rename(tmp_path / "away")
    with running(*files) as agent:
        assert found(agent, range(5)) == list(range(5))
    (tmp_path / "away").rename(absent)
    shutil.rmtree(dead)
    with running(*files) as agent, host(agent) as dpu:
        assert (found(agent, range(5)), heard(dpu.conversation("a"))) == (list(range(5)), said)
