"""An agent notices that the keys of its blocks are gone, and makes no new ones in their place."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from dpu_agent.offload.config import OffloadConfig
from dpu_agent.offload.key_directory import KeyDirectory
from dpu_agent.offload.needed_keys import NeededKeys
from dpu_agent.offload.pipelines import Pipeline, Pipelines
from kvlane.errors import CodecError, ConfigError, StorageError
from kvlane.namespace import Namespace
from tests.support.offload.pipelines import AES, BLOCK, KeyPlace, decoded, encoded
from tests.support.storage.unreadable_files import make_unreadable


class Files(KeyPlace):
    """Keys, and two directories in which the namespaces a/x and b have a block each."""

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self.nvme = [folder / "one", folder / "two"]
        self.directories = ":".join(map(str, self.nvme))
        for each in self.nvme:
            each.mkdir()
        self.running = self.agent()
        for each in self.nvme:
            (each / "segment-000000").touch()
        self.frames = {name: encoded(session(self.running, name)) for name in ("a/x", "b")}
        self.file = KeyDirectory(OffloadConfig(**self.settings)).file_of("a/x")
        self.mirror = self.directory / "mirror" / self.file.name

    def lose_file(self) -> None:
        self.file.unlink()
        self.mirror.unlink()

    def agent(self) -> Pipelines:
        return Pipelines(OffloadConfig(pipeline=AES, **self.settings), self.directories)


def session(agent: Pipelines, name: str) -> Pipeline:
    return agent.for_session(Namespace(name=name), "")


@pytest.fixture
def files(tmp_path: Path) -> Files:
    return Files(tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("loss", ["directory", "content", "foreign", "file", "backup"])
def test_an_agent_without_its_keys_does_not_start(files: Files, loss: str) -> None:
    backup = files.file.read_bytes()
    files.run("rotate", "a")
    frame = encoded(session(files.running, "a/x"))
    saved = shutil.copytree(files.directory, files.directory.with_name("saved"))
    if loss == "backup":
        files.file.write_bytes(backup)
        files.mirror.write_bytes(backup)
    elif loss == "file":
        files.lose_file()
    else:
        shutil.rmtree(files.directory)
    if loss == "content":
        files.directory.mkdir()
    if loss == "foreign":
        files.run("init")
        files.run("rotate", "--new", "a/x", "b")
    before = sorted(files.directory.parent.rglob("*"))
    with pytest.raises(ConfigError, match=r"restore.* empty.* the nvme directories"):
        files.agent()
    assert sorted(files.directory.parent.rglob("*")) == before
    shutil.copytree(saved, files.directory, dirs_exist_ok=True)
    assert decoded(session(files.agent(), "a/x"), frame) == BLOCK.tobytes()


def test_an_agent_without_settings_for_keys_does_not_start(files: Files) -> None:
    with pytest.raises(ConfigError, match=r"set offload\.key_directory"):
        Pipelines(OffloadConfig(), files.directories)


def test_emptied_directories_need_no_keys(files: Files) -> None:
    shutil.rmtree(files.directory)
    for each in files.nvme:
        (each / "segment-000000").unlink()
    assert session(files.agent(), "b").text == AES


def test_destroy_gives_up_only_the_blocks_of_the_lost_keys(files: Files) -> None:
    files.lose_file()
    config = files.master.with_name("agent.yaml")
    config.write_text(
        f"control: {{listen: '127.0.0.1:0'}}\nnvme: {{directories: '{files.directories}'}}"
    )
    assert "'a/x'" in files.run("destroy", "a", f"--config={config}", exit_code=1)
    files.destroy("a", f"--config={config}")
    agent = files.agent()
    with pytest.raises(CodecError, match="destroyed"):
        decoded(session(agent, "a/x"), files.frames["a/x"])
    assert decoded(session(agent, "b"), files.frames["b"]) == BLOCK.tobytes()


def test_a_running_agent_makes_no_key_in_place_of_a_lost_one(files: Files) -> None:
    agent, opened = files.running, session(files.running, "a/x")
    saved = files.file.rename(files.master.with_name("saved"))
    files.mirror.unlink()
    with pytest.raises(StorageError, match="lacks keys"):
        encoded(opened)
    with pytest.raises(ConfigError, match="lacks keys"):
        session(agent, "a/x")
    assert not files.file.exists()
    assert "'a/x'" in agent.needed_keys.causes()["keys_missing"]
    saved.rename(files.file)
    assert agent.needed_keys.causes() == {}
    assert decoded(opened, encoded(opened)) == BLOCK.tobytes()


def test_a_running_agent_makes_no_key_in_an_unmounted_directory(files: Files) -> None:
    shutil.rmtree(files.directory)
    files.directory.mkdir()
    with pytest.raises(ConfigError, match="mount or restore"):
        session(files.running, "new")


def test_files_without_a_list_get_one(files: Files, caplog: pytest.LogCaptureFixture) -> None:
    assert not caplog.text
    for each in files.nvme:
        (each / "needed-keys.json").unlink()
    saved = files.directory.rename(files.master.with_name("saved"))
    with pytest.raises(ConfigError, match="has no keys"):
        files.agent()
    saved.rename(files.directory)
    for _ in range(2):
        assert decoded(session(files.agent(), "b"), files.frames["b"]) == BLOCK.tobytes()
    assert caplog.text.count("plain text") == 1
    files.lose_file()
    with pytest.raises(ConfigError, match="lacks keys"):
        files.agent()


def test_a_list_of_version_1_still_names_its_keys(files: Files) -> None:
    version_1 = '{"format": 1, "keys": {"c": ["00112233aabbccdd"]}}\n'
    for each in files.nvme:
        (each / "needed-keys.json").write_text(version_1)
    with pytest.raises(ConfigError, match="lacks keys of the stored blocks of 'c'"):
        files.agent()


def test_a_new_key_adds_one_line_and_leaves_the_list(files: Files) -> None:
    listed, log = (files.nvme[0] / f"needed-keys.{kind}" for kind in ("json", "log"))
    former = listed.read_bytes(), log.read_bytes()
    session(files.running, "c")
    assert listed.read_bytes() == former[0]
    assert log.read_bytes().removeprefix(former[1]).count(b"\n") == 1


@pytest.mark.parametrize("harm", ["cut", "flipped", "removed"])
def test_a_harmed_log_is_read_from_its_mirror_and_repaired(files: Files, harm: str) -> None:
    log = files.nvme[0] / "needed-keys.log"
    sound = log.read_bytes()
    log.unlink()
    if harm != "removed":
        log.write_bytes(sound[:20] if harm == "cut" else sound.replace(b"a/x", b"a/y"))
    assert NeededKeys(files.directories).ids == files.running.needed_keys.ids
    assert [files.running.needed_keys.log.scrub() for _ in range(2)] == [1, 0]
    assert log.read_bytes() == sound


def test_an_unreadable_log_needs_a_mirror_or_the_start_changes_nothing(
    files: Files, caplog: pytest.LogCaptureFixture
) -> None:
    first, second = (each / "needed-keys.log" for each in files.nvme)
    make_unreadable(first)
    assert NeededKeys(files.directories).ids == files.running.needed_keys.ids
    assert f"{first} is unreadable" in caplog.text
    listed = (path := first.with_suffix(".json")).read_bytes()
    for harm in make_unreadable, Path.unlink:
        harm(second)
        with pytest.raises(StorageError, match=r"needed-keys\.log is unreadable .*; check its"):
            files.agent()
        assert first.is_symlink()
        assert path.read_bytes() == listed


@pytest.mark.parametrize("text", ["", "[]", '{"format": 2}', '{"format": 1, "keys": {"a": [1]}}'])
def test_a_damaged_list_is_repaired_or_else_named(files: Files, text: str) -> None:
    paths = [each / "needed-keys.json" for each in files.nvme]
    files.agent()  # a start moves the log into the list
    sound = paths[0].read_text()
    paths[1].write_text(text)
    assert files.agent().needed_keys.ids == files.running.needed_keys.ids
    assert json.loads(paths[1].read_text()) == json.loads(sound)
    for path in paths:
        path.write_text(text)
    with pytest.raises(ConfigError, match=r"needed-keys\.json is damaged"):
        files.agent()
