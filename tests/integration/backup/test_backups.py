"""Backups of real agents in a folder: increments, restores into other layouts, and faults."""

import base64
import json
import lzma
import math
import os
import re
import resource
import shutil
import threading
import zlib
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest
from click.testing import CliRunner

from dpu_agent.backup.repository import Repository
from dpu_agent.backup.targets import FolderTarget
from dpu_agent.offload.config import OffloadConfig
from dpu_agent.offload.key_directory import KeyDirectory
from dpu_agent.offload.key_service import MasterKeyFile
from host_driver import AdminClient
from kvlane_tools.command_line.main import main
from tests.crash.backups import TASKS, Kills
from tests.support.agent_process import AgentProcess
from tests.support.backup.backups import (
    BLOCK_BYTES,
    delete,
    disks,
    found,
    run,
    running,
    sizes_in,
    store,
    target_in,
)
from tests.support.conversations.chats import chain, figure, heard, host, say, stats
from tests.support.offload.pipelines import AES, KeyPlace
from tests.support.waiting import wait_until

ALL = list(range(300))
ENGINE = "team-b/vllm Qwen/Qwen3-8B rank 0"


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    """A target with one backup of two tenants, and the tokens of a conversation."""
    folder = tmp_path_factory.mktemp("saved")
    options = *disks(folder / "files"), target_in(folder / "target"), "--set=nvme.compression=zstd"
    options += "--policy=reuse", "--set=tenants.team-b={weight: 3}"
    with running(*options) as agent, host(agent, ENGINE) as dpu:
        store(agent, ALL)
        store(agent, range(20), ENGINE, persistent=False)
        said = say(chat := dpu.conversation("a"), 0, 40) + say(chat, 1, 100)
        for length in range(16, 140, 16):
            dpu.match(chain(dpu, said[:length]))
        chat.fork("b", 1)
        chat.hold(3600)
        made = run(agent, "backup create")
        assert (made["persistent_blocks"], made["conversations"]) == (300, 2)
        assert made["bytes"] < 320 * BLOCK_BYTES
    return folder / "target", said


@pytest.fixture
def copy(saved, tmp_path):
    return shutil.copytree(saved[0], tmp_path / "target")


@pytest.mark.slow
@pytest.mark.parametrize("layout", ["parity", "three tiers", "memory"])
def test_a_new_agent_of_another_layout_recovers_at_its_start(saved, tmp_path, layout):
    options = {
        "parity": disks(tmp_path / "a", 3, 1, "16MiB"),
        "three tiers": (*disks(tmp_path / "b", 2), "--set=hbm.capacity_bytes=1MiB"),
        "memory": (),
    }[layout] + (target_in(saved[0], "restore_from"),)
    memory = "1MiB" if layout != "memory" else "32MiB"
    with running(*options, memory=memory) as agent, host(agent, ENGINE) as dpu:
        assert (found(agent, ALL), found(agent, ALL, ENGINE)) == (ALL, ALL[:20])
        assert heard(chat := dpu.conversation("a")) == saved[1]
        assert heard(chat, 1) == heard(dpu.conversation("b")) == saved[1][:40]
        assert figure(agent, "held") == 1
        assert saved[1] + say(chat, 2, 5) == heard(chat)
        delete(agent, ALL[:5])
    if layout == "parity":
        with running(*options) as agent:
            assert found(agent, ALL) == ALL[5:], "a used agent has restored again"


@pytest.mark.slow
def test_one_tenant_is_restored_and_later_deletions_are_undone(copy, saved, tmp_path):
    options = *disks(tmp_path / "files"), target_in(copy), "--set=tenants.team-a={weight: 2}"
    with running(*options) as agent, host(agent, ENGINE) as dpu:
        own = say(dpu.conversation("b"), 7, 20)
        done = run(agent, "backup restore --tenant team-b")
        assert (found(agent, ALL), found(agent, ALL, ENGINE)) == ([], ALL[:20])
        assert (heard(dpu.conversation("a")), heard(dpu.conversation("b"))) == (saved[1], own)
        notes = " ".join(done["notes"])
        assert all(each in notes for each in ("deleted after", "1 conversations", '"weight": 3'))
        assert "nothing of tenant" in run(agent, "backup restore --tenant team-c", 2)
        assert "'team-a' had other settings: {}" in " ".join(run(agent, "backup restore")["notes"])
        delete(agent, ALL[:5])
        assert (run(agent, "backup restore")["blocks"], found(agent, ALL)) == (5, ALL)
        dpu.conversation("a").drop()
        assert not dpu.exist(chain(dpu, saved[1])).any()


def test_a_policy_that_has_learnt_nothing_takes_the_state_of_the_backup(copy, tmp_path):
    with running(*disks(tmp_path / "files"), target_in(copy), "--policy=reuse") as agent:
        assert run(agent, "backup restore")["policies"] == 1
        assert run(agent, "backup restore")["policies"] == 0
        run(agent, "backup create")
    repository = Repository(FolderTarget(str(copy)))
    (old,), (new,) = (repository.read(each).contents.learnt.values() for each in repository.ids())
    assert len(new) >= len(old) > 64


def test_an_agent_that_is_too_small_is_refused_with_nothing_changed(copy):
    with running(target_in(copy), memory="4MiB") as agent:
        assert "has room for 4194304" in run(agent, "backup restore", 2)
        assert stats(agent).store.blocks == figure(agent, "kept") == 0


@pytest.mark.slow
@pytest.mark.parametrize(("count", "parity"), [(1, 0), (3, 1)])
def test_the_backup_of_files_that_a_burst_has_overfilled_fits_the_same_settings(
    tmp_path, count, parity
):
    def options(name, capacity):
        sizes = disks(tmp_path / name, count, parity, f"{capacity // (count - parity)}MiB")
        return *sizes, "--nvme-segment=1MiB", target_in(tmp_path / "target")

    numbers = list(range(880 if parity else 920))  # more than the files hold without evicting
    with running(*options("large", 64)) as agent:
        store(agent, numbers)
        run(agent, "backup create")
    with running(*options("small", 32), memory="1MiB") as agent:
        store(agent, [5000])
        assert "has room for" in run(agent, "backup restore", 2)
        delete(agent, [5000])
        run(agent, "backup restore")
    with running(*options("small", 32)) as agent:
        assert found(agent, numbers) == numbers


@pytest.mark.slow
def test_an_agent_without_files_backs_restored_persistent_blocks_up_as_such(copy):
    options = target_in(copy), target_in(copy, "restore_from"), "--set=backup.ordinary_blocks=false"
    for _ in range(2):
        with running(*options, memory="32MiB") as agent:
            assert found(agent, ALL) == ALL
            assert run(agent, "backup create")["persistent_blocks"] == len(ALL)


@pytest.mark.slow
def test_a_backup_sends_only_what_the_target_lacks(tmp_path):
    target, numbers = tmp_path / "target", list(range(1000))
    options = *disks(tmp_path / "files", capacity="128MiB"), target_in(target)
    with running(*options, "--nvme-segment=2MiB") as agent:
        store(agent, range(2000, 2200))
        store(agent, numbers)
        first = run(agent, "backup create")
        before, written = sizes_in(target), stats(agent).device_counters["nvme_written_bytes"]
        delete(agent, [n for n in numbers if n % 4])
        wait_until(lambda: stats(agent).device_counters["nvme_written_bytes"] > written + (4 << 20))
        store(agent, numbers)  # the same blocks, in other places
        second = run(agent, "backup create")
        assert sizes_in(target).keys() - before.keys() == {f"backups/{second['backup']}"}
        delete(agent, numbers[:12])
        store(agent, range(1000, 1012))
        third = run(agent, "backup create")
        assert 0 < third["sent_bytes"] + third["manifest_bytes"] <= 0.02 * first["bytes"]
        delete(agent, [n for n in numbers[12:] if n % 4])
        run(agent, "backup create")
        assert run(agent, "backup prune --keep 1")["freed_bytes"] > 500 * BLOCK_BYTES
        assert run(agent, "backup create")["sent_bytes"] == 0
        delete(agent, left := [n for n in range(12, 1012) if n % 4 == 0 or n >= 1000])
        oldest = run(agent, "backup list")["backups"][0]["id"]
        run(agent, f"backup verify {oldest}")
        run(agent, f"backup restore {oldest}")
        assert found(agent, range(1012)) == left


@pytest.mark.slow
def test_a_conversation_that_goes_on_during_a_backup_is_whole_in_it(tmp_path):
    options = (
        *disks(tmp_path / "files"),
        target_in(tmp_path / "target"),
        "--set=conversations.versions=1",
    )
    is_over, said = threading.Event(), []
    with running(*options) as agent, host(agent) as dpu, ThreadPoolExecutor(1) as thread:
        store(agent, ALL)
        said += say(chat := dpu.conversation("a"), 0, 5)

        def talk():
            while not is_over.is_set():
                said.extend(say(chat, len(said), 7))

        talking = thread.submit(talk)
        try:
            run(agent, "backup create --rate 10MiB")
        finally:
            is_over.set()
        talking.result()
        chat.drop()
        run(agent, "backup restore")
        assert dpu.conversation("a").read().is_whole
        assert len(tokens := heard(dpu.conversation("a"))) > 5
        assert tokens == said[: len(tokens)]


@pytest.mark.slow
def test_a_drop_during_a_restore_takes_no_block_of_a_restored_conversation(tmp_path):
    options = *disks(tmp_path / "files"), target_in(tmp_path / "target")
    with running(*options) as agent, host(agent) as dpu:
        said = say(chat := dpu.conversation("a"), 0, 40)
        store(agent, ALL[:60])
        run(agent, "backup create")
        forks = [chat.fork("b")]
        chat.drop()
        delete(agent, ALL[:60])

        def drop_the_fork(done, _total):
            if done and forks:
                forks.pop().drop()

        AdminClient(agent.control).restore_backup(bytes_per_s=1 << 20, on_progress=drop_the_fork)
        assert not forks
        assert dpu.conversation("a").read().is_whole
        assert heard(dpu.conversation("a")) == said


@pytest.mark.hard
@pytest.mark.slow
def test_encrypted_blocks_stay_encrypted_and_need_their_keys(tmp_path):
    keys, target = KeyPlace(tmp_path), tmp_path / "target"
    options = target_in(target), *keys.agent_options, f"--set=tenants.team-a={{pipeline: {AES}}}"
    with running(*options) as agent, host(agent, "team-a") as dpu:
        dpu.store([dpu.root_key], [b"a secret of the tenant" * 100])
        store(agent, ALL[:9], persistent=False)
        said = say(dpu.conversation("a"), 0, 40)
        run(agent, "backup create")
    raw = b"".join(path.read_bytes() for path in target.rglob("*") if path.is_file())
    secrets = [b"a secret", b"".join(token.to_bytes(4, "little") for token in said[:3])]
    directory = KeyDirectory(OffloadConfig(**keys.settings))
    for each in directory.tenants():
        secrets += [directory.unwrap(each, key) for key in each.wrapped]
        secrets += [wrapped for own in each.wrapped.values() for wrapped in own]
    secrets += MasterKeyFile(keys.master).masters()
    assert not [each for each in secrets if each in raw or each.hex().encode() in raw]
    with running(target_in(target)) as agent:
        assert "whose data keys this agent lacks" in run(agent, "backup restore", 2)
    with (
        running(*options, target_in(target, "restore_from")) as agent,
        host(agent, "team-a") as dpu,
    ):
        assert (found(agent, ALL[:9]), heard(dpu.conversation("a"))) == (ALL[:9], said)
        keys.destroy("team-a")
        run(agent, "backup restore")
        assert found(agent, ALL[:9]) == []


@pytest.mark.slow
def test_a_restore_brings_all_that_saved_keys_open_and_the_rest_later(tmp_path):
    keys, target = KeyPlace(tmp_path), target_in(tmp_path / "target")
    options = target, *keys.agent_options, f"--set=offload.pipeline={AES}"
    with running(*disks(tmp_path / "old"), *options) as agent, host(agent, "team-a") as dpu:
        store(agent, ALL[:5])
        early, late = (say(dpu.conversation(name), at, 40) for name, at in (("a", 0), ("b", 500)))
        saved = shutil.copytree(keys.directory, tmp_path / "saved")
        store(agent, [0], "trial")
        delete(agent, [0], "trial")
        unneeded = run(agent, "backup create")["backup"]
        keys.run("rotate", "team-a")
        with host(agent, "team-a") as rotated:
            late += say(rotated.conversation("b"), 540, 40)
        store(agent, ALL[5:9])
        run(agent, "backup create")
    latest = keys.directory.rename(tmp_path / "latest")
    saved.rename(keys.directory)
    with running(*options) as agent:
        assert run(agent, f"backup restore {unneeded}")["conversations"] == 2
    with running(*disks(tmp_path / "new"), *options) as agent, host(agent, "team-a") as dpu:
        assert "and 1 conversations of backup" in run(agent, "backup restore", 2)
        assert (found(agent, ALL[:9]), heard(dpu.conversation("a"))) == (ALL[:5], early)
        keys.run("merge", str(latest))
        run(agent, "backup restore")
        assert (found(agent, ALL[:9]), heard(dpu.conversation("b"))) == (ALL[:9], late)


@pytest.mark.slow
def test_keys_that_are_made_after_a_partial_restore_outlast_the_rest_of_it(tmp_path):
    keys, target = KeyPlace(tmp_path), tmp_path / "target"
    options = target_in(target), *keys.agent_options, f"--set=offload.pipeline={AES}"
    with running(*disks(tmp_path / "old"), *options) as agent:
        store(agent, ALL[:3], "team-a/early")
        assert "save the key directory" in run(agent, "backup create")["notes"][0]
        assert run(agent, "backup create")["notes"] == []
        saved = shutil.copytree(keys.directory, tmp_path / "saved")
        for name in ("team-a/late", "team-b"):
            store(agent, ALL[:3], name)
        made = run(agent, "backup create")
        assert made["notes"][0].startswith("2 data keys")
    old_master = shutil.copy(keys.master, tmp_path / "old.key")
    latest = keys.directory.rename(tmp_path / "latest")
    saved.rename(keys.directory)
    options += (*disks(tmp_path / "new"), target_in(target, "restore_from"))
    with running(*options) as agent:
        assert found(agent, ALL[:3], "team-a/early") == ALL[:3]
        assert "keys merge" in run(agent, "backup restore --tenant team-a", 2)
        assert "keys merge" in run(agent, "backup restore --tenant team-b", 2)
        store(agent, ALL[3:6], "team-a/late")
        keys.run("rotate-master")
        keys.run("merge", str(latest), exit_code=2)
        assert ": 2" in keys.run("merge", str(latest), f"--saved-master-key-file={old_master}")
        run(agent, "backup restore --tenant team-a")
        wait_until(lambda: "restore_incomplete" in stats(agent).conditions)
        run(agent, f"backup restore {made['backup']}")
        wait_until(lambda: "restore_incomplete" not in stats(agent).conditions)
    with running(*options) as agent:
        assert found(agent, ALL[:6], "team-a/late") == ALL[:6]
        assert found(agent, ALL[:3], "team-b") == ALL[:3]


@pytest.mark.slow
@pytest.mark.parametrize("has_files", [True, False], ids=["files", "memory"])
def test_other_bytes_with_an_equal_checksum_replace_the_former_ones(tmp_path, has_files):
    options = [target_in(tmp_path / "target"), *(disks(tmp_path / "files") if has_files else ())]
    made, key = {}, bytes(range(32))
    for texts in ((b"monday", b"friday"), (b"sunday",)):
        with running(*options) as agent, host(agent) as dpu:
            for text in texts:
                record = text + zlib.crc32(text).to_bytes(4, "little")  # all have one CRC-32
                dpu.delete([key])
                assert dpu.store([key], [record], persistent=has_files).ok.all()
                made[text] = run(agent, "backup create")["backup"]
            if len(made) == 3:
                for text, backup in made.items():
                    dpu.delete([key])
                    run(agent, f"backup restore {backup}")
                    assert dpu.retrieve([key], [got := bytearray(10)]).ok.all()
                    assert got[:6] == text


@pytest.mark.slow
@pytest.mark.parametrize("version", [1, 2, 3, 6])
def test_a_backup_of_an_earlier_version_opens_whole_and_outlasts_repacking(tmp_path, version):
    saved = json.loads(Path(__file__).with_name(f"backup_version_{version}.json").read_text())
    for name, lines in saved["files"].items():
        (path := tmp_path / "target" / name).parent.mkdir(parents=True, exist_ok=True)
        path.write_bytes(lzma.decompress(base64.b64decode("".join(lines))))
    keys = [bytes([number]) * 32 for number in range(2)]
    with running(target_in(tmp_path / "target", "restore_from")) as agent, host(agent) as dpu:
        assert dpu.retrieve(keys, [bytearray(5000), bytearray(5000)]).ok.all()
    with running(*disks(tmp_path / "files"), target_in(tmp_path / "target")) as agent:
        run(agent, "backup verify")
        for is_repacked in (False, True):
            assert run(agent, "backup restore")["skipped_blocks"] == 0
            with host(agent) as dpu:
                assert dpu.retrieve(keys, got := [bytearray(5000), bytearray(5000)]).ok.all()
                assert got == [b"\0\7" * 2500, b"\1\7" * 2500]
                assert heard(dpu.conversation("a")) == saved["tokens"]
                dpu.delete(keys)
            if not is_repacked:
                assert run(agent, "backup prune --keep 1")["freed_bytes"] > 0


@pytest.mark.slow
def test_damaged_backups_are_named_and_the_next_one_is_sound(copy, tmp_path):
    (manifest,), pack = copy.glob("backups/*"), max(copy.glob("packs/*"), key=os.path.getsize)
    whole, packed = manifest.read_bytes(), pack.read_bytes()
    with running(
        *disks(tmp_path / "files"), target_in(copy), "--set=nvme.compression=zstd"
    ) as agent:
        for harmed in (
            b"",
            whole[:40],
            whole[:-1],
            whole + b"!",
            b"PK" * 99,
            whole[:4] + bytes([whole[4] + 1]) + whole[5:],
        ):
            manifest.write_bytes(harmed)
            for command in ("verify", "restore", "prune"):
                assert "is unusable, because its manifest" in run(agent, f"backup {command}", 2)
        assert "newer kvlane" in run(agent, "backup list")["backups"][0]["damage"]
        assert stats(agent).store.blocks == 0
        manifest.write_bytes(whole)
        run(agent, "backup restore")
        pack.write_bytes(packed[:100] + bytes([packed[100] ^ 1]) + packed[101:])
        assert run(agent, "backup verify --quick")["read_bytes"] == 0
        assert "missing, cut or damaged" in run(agent, "backup verify", 2)
        assert run(agent, "backup list")["backups"][0]["damage"] == "packs are damaged: 1"
        wait_until(lambda: "backup_failed" in stats(agent).conditions)
        assert run(agent, "backup create")["sent_bytes"]
        run(agent, "backup verify")
        wait_until(lambda: "backup_failed" not in stats(agent).conditions)
        delete(agent, ALL)
        for each in copy.glob("packs/*"):
            each.write_bytes(each.read_bytes()[: 1 << 20])
        assert "missing or damaged, and all else is restored" in run(agent, "backup restore", 2)
        assert 0 < len(found(agent, ALL)) < len(ALL)
        assert "there is no backup" in run(agent, "backup verify ../lock", 2)
        assert "give one" in run(agent, f"backup prune --keep 1 --remove {manifest.name}", 2)
        assert run(agent, f"backup prune --remove {manifest.name}")["kept"] == 1


@pytest.mark.slow
def test_a_new_agent_serves_the_sound_part_of_a_damaged_backup_and_prunes_no_past(copy, tmp_path):
    (former,), pack = copy.glob("backups/*"), max(copy.glob("packs/*"), key=os.path.getsize)
    pack.write_bytes(pack.read_bytes()[: 1 << 20])
    options = *disks(tmp_path / "files"), target_in(copy), target_in(copy, "restore_from")
    with running(*options) as agent:
        assert 0 < len(found(agent, ALL)) < len(ALL)
        wait_until(lambda: "restore_incomplete" in stats(agent).conditions)
        for _ in range(2):
            run(agent, "backup create")
        pruned = run(agent, "backup prune --keep 1")
        assert (pruned["removed"], former.name in pruned["notes"][0]) == (1, True)
        assert run(agent, f"backup prune --remove {former.name}")["kept"] == 1


@pytest.mark.slow
def test_a_full_or_missing_target_harms_nothing(copy, tmp_path):
    before = sizes_in(copy)
    with running(target_in(copy)) as agent:
        store(agent, range(1000, 1100), persistent=False)
        resource.prlimit(agent.process.pid, resource.RLIMIT_FSIZE, (1 << 20, -1))
        assert "make room there" in run(agent, "backup create", 2)
        resource.prlimit(agent.process.pid, resource.RLIMIT_FSIZE, (-1, -1))
        assert sizes_in(copy) == before
        (copy / "locks/other.alone.99999999999").touch()
        assert "another agent is using" in run(agent, "backup create", 2)
        copy.rename(tmp_path / "away")
        assert "create or mount the folder" in run(agent, "backup create", 2)
        assert (copy.exists(), len(found(agent, range(1000, 1100)))) == (False, 100)
    with pytest.raises(AssertionError, match="restore_from: the target"):
        AgentProcess(*disks(tmp_path / "files"), f"--set=backup.restore_from={copy}").__enter__()
    (tmp_path / "away").rename(copy)
    with running(*disks(tmp_path / "files"), target_in(copy, "restore_from")) as agent:
        assert found(agent, ALL) == ALL


@pytest.mark.slow
def test_a_schedule_backs_up_verifies_and_prunes(tmp_path):
    target = tmp_path / "target"
    options = target_in(target), "--set=backup.every_s=1", "--set=backup.keep=1"
    options += "--set=backup.verify_every_s=1", "--metrics=127.0.0.1:0"

    def verified_age_s():
        with closing(HTTPConnection(agent.metrics)) as page:
            page.request("GET", "/metrics")
            text = page.getresponse().read().decode()
        return float(re.search(r"^kvlane_backup_verified_age_seconds (\S+)", text, re.M)[1])

    with running(*options) as agent:
        assert verified_age_s() == math.inf
        store(agent, ALL[:5], persistent=False)
        wait_until(lambda: verified_age_s() < 3600)
        first = min(target.glob("backups/2*"))
        wait_until(lambda: not first.exists())
        assert "newest verified" in CliRunner().invoke(main, ["status", agent.control]).output
    (config := tmp_path / "agent.yaml").write_text(f"backup: {{target: {target}}}")
    assert run(None, f"backup verify --config {config}")["blocks"] == 5
    assert run(None, f"backup list --config {config}")["backups"][-1]["is_verified"]


@pytest.mark.hard
@pytest.mark.slow
def test_every_listed_backup_restores_after_a_kill_in_each_task(tmp_path):
    (story := Kills(tmp_path, seed=0)).play(len(TASKS))
    assert all(story.counts[f"kills in {task}"] for task in TASKS)
    assert story.counts["restored backups"] >= len(TASKS) - 1
