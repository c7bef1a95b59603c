"""Schedules of real agents beside backups of other agents, former runs and a wrong clock."""

from contextlib import closing

import pytest

from host_driver.control import ControlClient
from tests.support.backup.backups import disks, found, run, running, store, target_in
from tests.support.conversations.chats import heard, host, say
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow


def block_counts(agent):
    return [each["blocks"] for each in run(agent, "backup list")["backups"]]


def stats_of(agent):
    with closing(ControlClient(agent.control)) as control:
        return control.stats()


def test_each_of_two_agents_in_one_target_backs_itself_up(tmp_path):
    target = target_in(tmp_path / "target")
    for name, count in (("a", 3), ("b", 5)):
        with running(*disks(tmp_path / name), target) as agent:
            store(agent, range(count))
            if name == "a":
                run(agent, "backup create")
    with running(*disks(tmp_path / "b"), target, "--set=backup.every_s=3600") as agent:
        wait_until(lambda: block_counts(agent) == [3, 5])


def test_a_backup_from_the_future_is_reported_and_delays_no_other(tmp_path):
    options = *disks(tmp_path / "files"), target_in(target := tmp_path / "target")
    with running(*options) as agent:
        store(agent, range(3))
        made = run(agent, "backup create")["backup"]
    (target / "backups" / made).rename(target / "backups" / "29990101-000000-000")
    with running(*options) as agent:
        wait_until(lambda: "backup_age_unknown" in stats_of(agent).conditions)
        assert "backup_age_s" not in stats_of(agent).device_counters
        store(agent, range(5))
    with running(*options, "--set=backup.every_s=3600") as agent:
        wait_until(lambda: stats_of(agent).device_counters.get("backup_verified_age_s", 99) < 99)
        wait_until(lambda: "backup_age_unknown" not in stats_of(agent).conditions)
        assert block_counts(agent) == [3, 5]


def test_the_last_backup_of_a_run_without_files_stays_until_it_is_restored(tmp_path):
    options = target_in(tmp_path / "target"), "--set=backup.keep=1"
    with running(*options) as agent:
        store(agent, range(7), persistent=False)
        first = run(agent, "backup create")["backup"]
    with running(*options) as agent:
        store(agent, [9], persistent=False)
        for _ in range(2):
            run(agent, "backup create")
        run(agent, "backup prune")
        assert block_counts(agent) == [7, 1]
        run(agent, f"backup restore {first}")
        run(agent, "backup prune")
        assert (block_counts(agent), found(agent, range(7))) == ([7, 1], list(range(7)))
        run(agent, "backup create")
        run(agent, "backup prune")
        assert block_counts(agent) == [8]


def test_an_emptied_catalogue_is_reported_and_spares_the_last_backup(tmp_path):
    options = *disks(files := tmp_path / "files"), target_in(tmp_path / "target")
    with running(*options) as agent, host(agent) as dpu:
        store(agent, range(3))
        said = say(dpu.conversation("a"), 0, 40)
        last = run(agent, "backup create")["backup"]
    for path in files.glob("*/conversations.db*"):
        path.write_bytes(b"")
    with running(*options) as agent, host(agent) as dpu:
        wait_until(lambda: "conversations_lost" in stats_of(agent).conditions)
        run(agent, "backup create")
        run(agent, "backup prune --keep 1")
        run(agent, f"backup restore {last}")
        assert heard(dpu.conversation("a")) == said
        wait_until(lambda: "conversations_lost" not in stats_of(agent).conditions)


def test_a_backup_stays_if_an_agent_without_files_has_evicted_its_persistent_blocks(tmp_path):
    target = target_in(tmp_path / "target")
    with running(*disks(tmp_path / "files"), target) as agent:
        store(agent, range(7))
        last = run(agent, "backup create")["backup"]
    with running(target) as agent:
        run(agent, "backup restore")
        store(agent, range(100, 500), persistent=False)
        assert found(agent, range(7)) == []
        run(agent, "backup create")
        run(agent, "backup prune --keep 1")
        assert run(agent, "backup list")["backups"][0]["id"] == last
