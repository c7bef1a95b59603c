"""``kvlane keys`` changes the keys under running pipelines, and no failure loses one."""

from __future__ import annotations

import errno
import json
import os
import shutil
from concurrent.futures import ThreadPoolExecutor
from itertools import chain, product, repeat
from pathlib import Path
from unittest.mock import Mock, patch

import numpy as np
import pytest
from click.testing import CliRunner

from dpu_agent.cluster.protocol.membership.key_ring import key_line
from dpu_agent.offload.config import OffloadConfig
from dpu_agent.offload.key_directory import KeyDirectory
from dpu_agent.offload.key_service import KeyService, MasterKeyFile
from dpu_agent.offload.pipelines import Pipelines
from kvlane.errors import CodecError, ConfigError, StorageError
from kvlane.namespace import Namespace
from kvlane_tools.command_line.main import main
from tests.support.offload.pipelines import AES, BLOCK, KeyPlace, decoded, encoded

PLAIN = BLOCK.tobytes()


@pytest.fixture
def place(tmp_path: Path) -> KeyPlace:
    return KeyPlace(tmp_path)


def test_rotations_keep_blocks_readable(place: KeyPlace) -> None:
    frames, old_master = [encoded(running := place.start())], place.master.read_text()
    for words in ("rotate a", "rotate-master --keep-old", "rotate --all", "init"):
        place.run(*words.split())
        frames.append(encoded(running))
    assert len({frame[32:40].tobytes() for frame in frames}) == 3
    assert old_master in place.master.read_text()
    place.run("rotate-master")
    assert old_master not in place.master.read_text()
    assert {decoded(p, frame) for p in (running, place.start()) for frame in frames} == {PLAIN}


@pytest.mark.hard
@pytest.mark.slow
def test_members_with_their_own_master_file_work_in_each_step(place: KeyPlace) -> None:
    old, there = (shutil.copy(place.master, f"{place.master}.{n}") for n in ("old", "there"))
    frames = {"a": encoded(place.start())}

    def all_read_all(step: str) -> None:
        members = {"here": str(place.master), "there": there}
        for name, file in members.items():
            frames[name + step] = encoded(place.start(tenant=name + step, master_key_file=file))
        for file, (tenant, frame) in product(members.values(), frames.items()):
            assert decoded(place.start("", tenant, master_key_file=file), frame) == PLAIN

    for flag in ("--keep-old", "--finish"):
        place.run("rotate-master", flag)
        all_read_all(f"after {flag}")
        shutil.copy(place.master, there)
        all_read_all(f"copied after {flag}")
    assert len(place.master.read_text().splitlines()) == 1
    former = KeyDirectory(OffloadConfig(**place.settings | {"master_key_file": old}))
    for keys in former.tenants():
        with pytest.raises(ConfigError, match="copy the new file here"):
            former.unwrap(keys, *keys.wrapped)


def test_a_stale_master_key_is_a_condition(place: KeyPlace) -> None:
    stale = shutil.copy(place.master, f"{place.master}.stale")
    member = Pipelines(OffloadConfig(**place.settings | {"master_key_file": stale}))
    place.run("rotate-master")
    with pytest.raises(ConfigError):
        member.for_session(Namespace(name="a"), AES)
    assert "master key" in member.causes()["keys_refused"]
    shutil.copy(place.master, stale)
    member.for_session(Namespace(name="a"), AES)
    assert member.causes() == {}


def test_key_files_of_version_1_open_and_outlast_a_rotation(place: KeyPlace) -> None:
    old = json.loads(Path(__file__).with_name("key_files_version_1.json").read_text())
    place.master.write_text(old["master"])
    shutil.rmtree(place.directory / "mirror")
    for name, text in old["files"].items():
        (place.directory / name).write_text(text)
    for flag, version in ("--keep-old", 2), ("--finish", 1), ("", 1):
        for tenant, frame in old["frames"].items():
            plain = decoded(place.start("", tenant), np.frombuffer(bytes.fromhex(frame), np.uint8))
            assert plain == b"a block of an earlier release"
        place.run("rotate-master", *filter(None, [flag]))
        files = place.directory.glob("*.json")
        assert {json.loads(file.read_text())["format"] for file in files} == {version}


def test_destroy_ends_all_epochs_of_one_tenant(place: KeyPlace) -> None:
    running, other = place.start(), place.start(tenant="b")
    first, kept = encoded(running), encoded(other)
    place.run("rotate", "a")
    second = encoded(running)
    assert "Aborted" in place.run("destroy", "a", exit_code=1)
    assert decoded(running, first) == PLAIN
    place.destroy("a")
    for pipeline in (running, place.start("")):
        for frame in (first, second):
            with pytest.raises(CodecError, match="destroyed"):
                decoded(pipeline, frame)
    assert decoded(place.start(""), encoded(running)) == decoded(other, kept) == PLAIN
    assert place.run("list").splitlines()[1].split() == ["3", "1", "2", "a"]


def failing_after(syncs: int):
    results = chain([None] * syncs, repeat(OSError(errno.EIO, "broken")))
    return patch.object(os, "fsync", side_effect=results)


@pytest.mark.hard
@pytest.mark.slow
@pytest.mark.parametrize("syncs", range(12))
def test_an_interrupted_master_rotation_loses_nothing(place: KeyPlace, syncs: int) -> None:
    frame = encoded(place.start())
    with failing_after(syncs):
        assert "broken" in place.run("rotate-master", exit_code=2)
    assert decoded(place.start(), frame) == PLAIN
    place.run("rotate-master")
    assert decoded(place.start(), frame) == PLAIN


@pytest.mark.parametrize("syncs", range(2))
def test_a_key_is_not_used_before_it_is_durable(place: KeyPlace, syncs: int) -> None:
    with failing_after(syncs):
        for _ in range(2):
            with pytest.raises(ConfigError, match="broken"):
                place.start()


def test_agents_that_start_together_agree_on_one_key(place: KeyPlace) -> None:
    with ThreadPoolExecutor(8) as threads:
        frames = list(threads.map(lambda _: encoded(place.start()), range(8)))
    assert len({frame[32:40].tobytes() for frame in frames}) == 1


def test_any_name_gets_a_private_file_in_the_directory(place: KeyPlace) -> None:
    names = ["../a", ".", "a/b", "a", "A", " ", "lock", "鍵" * 128]
    place.run("rotate", "--new", *names)
    assert [row["tenant"] for row in json.loads(place.run("list", "--json"))] == sorted(names)
    assert set(place.master.parent.iterdir()) == {place.master, place.directory}
    assert not any(path.stat().st_mode & 0o77 for path in place.master.parent.rglob("*"))


@pytest.mark.parametrize(
    ("text", "mode", "cause"),
    [
        (key_line(1, bytes(32)), 0o600, "wrong master key"),
        (key_line(1, bytes(32)), 0o640, "chmod 600"),
        ("1 short", 0o600, "line 1: not an epoch and a key; restore"),
        ("", 0o600, "has no key"),
    ],
)
def test_a_bad_master_key_is_refused(place: KeyPlace, text: str, mode: int, cause: str) -> None:
    place.master.write_text(text)
    place.master.chmod(mode)
    with pytest.raises(ConfigError, match=cause):
        place.start("")
    for words in ("init", "rotate --new a", "rotate-master"):
        assert cause in place.run(*words.split(), exit_code=2)
    assert place.master.read_text() == text


def test_init_does_not_replace_a_lost_master_key(place: KeyPlace) -> None:
    place.master.unlink()
    assert "restore it" in place.run("init", exit_code=2)
    assert not place.master.exists()


@pytest.mark.parametrize("text", ["", "[]", '{"format": 3, "keys": []}', None])
def test_a_bad_key_file_condemns_no_block(place: KeyPlace, text: str | None) -> None:
    before = set(place.directory.iterdir())
    frame = encoded(running := place.start())
    (file,) = set(place.directory.iterdir()) - before
    saved = file.rename(file.with_suffix(".saved"))
    shutil.rmtree(place.directory / "mirror")
    if text is not None:
        file.write_text(text)
        with pytest.raises(ConfigError, match="damaged"):
            place.start("")
    with pytest.raises(StorageError):
        decoded(running, frame)
    saved.replace(file)
    assert decoded(running, frame) == PLAIN


def test_a_key_service_may_fail_and_return(place: KeyPlace) -> None:
    service = Mock(KeyService, wraps=MasterKeyFile(place.master))
    settings = {"master_key_file": "", "key_service": "vault:connect"}
    with patch.dict("sys.modules", vault=Mock(connect=lambda: service)):
        writer, reader = place.start(**settings), place.start("", **settings)
        service.unwrap.side_effect = TimeoutError
        frame = encoded(writer)
        with pytest.raises(StorageError, match="key service has failed"):
            decoded(reader, frame)
        with pytest.raises(ConfigError, match="key service has failed"):
            place.start(**settings)
    service.unwrap.side_effect = None
    assert decoded(reader, frame) == PLAIN
    for name in ("kvlane:nothing", "builtins:object"):
        with pytest.raises(ConfigError, match="module:function"):
            place.start(master_key_file="", key_service=name)


def test_commands_read_the_agents_file_and_explain_mistakes(place: KeyPlace) -> None:
    (path := place.master.with_name("agent.yaml")).write_text(f"offload: {place.settings}")
    words = ["keys", "rotate", "a", "--new", f"--config={path}"]
    assert "epoch 1" in CliRunner().invoke(main, words).output
    assert "--key-directory" in CliRunner().invoke(main, ["keys", "list"]).output
    assert "--all" in place.run("rotate", exit_code=2)
    assert "printable" in place.run("destroy", "", "--yes", exit_code=2)
    for words in ("destroy", "b", "--yes"), ("rotate", "a", "b"):
        assert "has no keys (the directory knows 'a')" in place.run(*words, exit_code=2)
    assert [each["epoch"] for each in json.loads(place.run("list", "--json"))] == [1]
