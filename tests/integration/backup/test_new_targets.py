"""An empty ``backup.restore_from`` stops a start, unless it is marked as new."""

import socket

import pytest
from click.testing import CliRunner

from dpu_agent.backup.feature import Backups
from dpu_agent.config import AgentConfig, BackupConfig
from kvlane.base.settings.agent_settings import NvmeConfig
from kvlane.errors import StorageError
from kvlane_tools.command_line.main import main
from tests.support.agent_process import AgentProcess
from tests.support.backup.backups import disks, found, run, running, store, target_in


def init(*words, exit_code=0):
    result = CliRunner().invoke(main, ["backup", "init", *map(str, words)])
    assert result.exit_code == exit_code, (result.output, result.exception)
    return result.output


def check(config):
    for _, each in Backups.checks(config):
        each()


@pytest.mark.slow
@pytest.mark.parametrize("has_files", [True, False], ids=["files", "memory"])
def test_a_bare_mount_point_stops_each_start_until_the_backups_are_there(tmp_path, has_files):
    with running(*disks(tmp_path / "old"), target_in(tmp_path / "volume")) as agent:
        store(agent, range(5))
        run(agent, "backup create")
    files = disks(tmp_path / "new") if has_files else ()
    options = *files, target_in(tmp_path / "mount", "restore_from")
    for _ in range(2):
        with pytest.raises(AssertionError, match=r"has no backup.*kvlane backup init"):
            AgentProcess(*options).__enter__()
    (tmp_path / "volume").rename(tmp_path / "mount")
    assert "has 1 backup" in init(tmp_path / "mount")
    with running(*options) as agent:
        assert found(agent, range(5)) == list(range(5))


@pytest.mark.slow
def test_a_marked_target_serves_a_first_start_and_then_its_backups(tmp_path):
    both = [target_in(tmp_path / "target", name) for name in ("target", "restore_from")]
    init(tmp_path / "target")
    with running(*disks(tmp_path / "first"), *both) as agent:
        store(agent, range(5))
        run(agent, "backup create")
    with running(*disks(tmp_path / "second"), *both) as agent:
        assert found(agent, range(5)) == list(range(5))


def test_a_mark_counts_for_its_host_alone(tmp_path):
    url, own = f"{tmp_path}/{{host}}", socket.gethostname()
    (settings := tmp_path / "agent.yaml").write_text(f"backup: {{restore_from: '{url}'}}")
    config = AgentConfig(backup=BackupConfig(restore_from=url))
    for name in own, f"{own}-2":
        (tmp_path / name).mkdir()
    init("--config", settings, "--host", f"{own}-2")
    with pytest.raises(StorageError, match="has no backup"):
        check(config)
    init("--config", settings)
    check(config)


@pytest.mark.slow
def test_commands_suspect_the_mount_of_an_empty_target(tmp_path):
    with running(target_in(tmp_path / "mount")) as agent:
        for words in "list", "verify", "restore", "restore --yes", "prune --remove=a":
            told = CliRunner().invoke(main, ["backup", *words.split(), "--target", agent.control])
            assert "has no backup; mount it" in told.output, words


@pytest.mark.slow
def test_a_restore_says_that_deleted_data_is_back_only_if_it_has_restored_some(tmp_path):
    with running(target_in(tmp_path / "mount")) as agent:
        store(agent, range(5), persistent=False)
        run(agent, "backup create")
        assert run(agent, "backup restore")["notes"] == []
        run(agent, "clear --yes")
        assert "are back" in run(agent, "backup restore")["notes"][0]


def test_the_check_needs_no_backup_for_directories_that_are_restored(tmp_path):
    (files := tmp_path / "files").mkdir()
    (files / "manifest.json").touch()
    backup = BackupConfig(restore_from=str(tmp_path))
    check(config := AgentConfig(nvme=NvmeConfig(str(files), 1 << 30), backup=backup))
    (files / "unrestored").touch()
    with pytest.raises(StorageError, match="has no backup"):
        check(config)


def test_init_refuses_a_target_that_it_cannot_mark(tmp_path):
    assert "no target is named" in init(exit_code=2)
    assert "mount the folder" in init(tmp_path / "absent", exit_code=2)
    assert "--host needs" in init(tmp_path, "--host=a", exit_code=2)
