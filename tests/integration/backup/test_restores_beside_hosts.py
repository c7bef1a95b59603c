"""A restore removes nothing that lives."""

import pytest

from kvlane_tools.nvme_host import NvmeHost
from tests.support.backup.backups import disks, found, run, running, store, target_in
from tests.support.backup.paused_bucket import PausedBucket
from tests.support.conversations.chats import ROW_BYTES, figure, heard, host, say, stats
from tests.support.offload.pipelines import AES, KeyPlace

pytestmark = pytest.mark.slow

SAVED, CACHED, OWN = list(range(260)), list(range(500, 760)), list(range(1000, 1260))
"""Each of these is a little more than half of ``small_files``."""


def small_files(folder):
    return *disks(folder / "files", capacity="16MiB"), "--nvme-segment=1MiB"


@pytest.fixture(scope="module")
def saved(tmp_path_factory):
    folder = tmp_path_factory.mktemp("saved")
    with running(*disks(folder / "files"), target_in(folder / "target")) as agent:
        store(agent, SAVED)
        store(agent, CACHED, persistent=False)
        run(agent, "backup create")
    return folder / "target"


@pytest.mark.parametrize("commits", [True, False], ids=["committed", "draft"])
def test_held_blocks_count_against_the_room(saved, tmp_path, commits):
    with running(*small_files(tmp_path), target_in(saved)) as agent, host(agent) as dpu:
        store(agent, OWN[:80])
        chat = dpu.conversation("a")
        chat.hold(3600)
        said = say(chat, 0, 12_000, commits=commits)
        assert "has room for" in run(agent, "backup restore", 2)
        chat.commit()
        assert (found(agent, SAVED + OWN), heard(chat)) == (OWN[:80], said)


def test_blocks_that_became_persistent_after_the_backup_count_against_the_room(saved, tmp_path):
    with running(*small_files(tmp_path), target_in(saved)) as agent:
        store(agent, CACHED)
        assert "has room for" in run(agent, "backup restore", 2)
        assert found(agent, SAVED + CACHED) == CACHED


def test_an_index_with_too_few_slots_refuses_the_restore(saved, tmp_path):
    options = *small_files(tmp_path), "--set=nvme.mean_block_bytes=64KiB"
    with running(*options, target_in(saved)) as agent:
        store(agent, OWN[:10])
        assert "has room for 256;" in run(agent, "backup restore", 2)
        assert found(agent, SAVED + OWN) == OWN[:10]


def test_ordinary_blocks_give_their_slots_to_restored_ones(saved, tmp_path):
    options = *small_files(tmp_path), "--set=nvme.mean_block_bytes=48KiB"
    with running(*options, target_in(saved), memory="1MiB") as agent:
        store(agent, OWN[:10])
        store(agent, range(2000, 2400), persistent=False)
        run(agent, "backup restore")
        assert found(agent, SAVED + OWN) == SAVED + OWN[:10]


def test_ordinary_blocks_of_a_backup_evict_nothing(tmp_path):
    with running(*disks(tmp_path / "former"), target_in(tmp_path / "target")) as agent:
        store(agent, SAVED + CACHED, persistent=False)
        run(agent, "backup create")
    options = *small_files(tmp_path), target_in(tmp_path / "target")
    with running(*options, memory="1MiB") as agent, host(agent) as dpu:
        chat = dpu.conversation("a")
        said = say(chat, 0, 2000)
        store(agent, OWN, persistent=False)
        assert 0 < run(agent, "backup restore")["blocks"] < len(SAVED + CACHED)
        assert (found(agent, OWN), heard(chat)) == (OWN, said)


@pytest.mark.parametrize("mean_bytes", ["4KiB", "48KiB"], ids=["files fill", "index fills"])
def test_persistent_blocks_that_come_during_a_restore_stay(saved, tmp_path, mean_bytes):
    options = *small_files(tmp_path), f"--set=nvme.mean_block_bytes={mean_bytes}"
    with PausedBucket(saved) as bucket, running(*options, *bucket.options, memory="1MiB") as agent:
        with bucket.restoring(agent, exit_code=2) as restored:
            assert not store(agent, OWN).any()
        assert "have found no room" in restored.result()
        assert found(agent, OWN) == OWN
        assert stats(agent).device_counters["nvme_evicted_persistent"] == 0


def test_readable_tokens_win_over_those_of_a_destroyed_key(tmp_path):
    keys = KeyPlace(tmp_path)
    options = *keys.agent_options, f"--set=tenants.team-a={{pipeline: {AES}}}"
    with running(*options, target_in(tmp_path / "target")) as agent, host(agent, "team-a") as dpu:
        old, live = dpu.conversation("old"), dpu.conversation("live")
        say(old, 0, 32)
        former = run(agent, "backup create")["backup"]
        old.drop()
        keys.destroy("team-a")
        said = say(live, 0, 32) + say(live, 1, 40)
        run(agent, "backup create")
        run(agent, f"backup restore {former}")
        assert heard(live) == said

        live.drop()
        old.drop()
        run(agent, f"backup restore {former}")
        run(agent, "backup restore")
        got = live.read()
        assert [*got.tokens, *got.lost_tokens] == said


def test_nvme_values_that_come_during_a_restore_stay(tmp_path):
    options = (
        "--nvmeof=tcp://127.0.0.1:0",
        "--set=nvmeof.namespaces={nvme: {hosts: any, persistent: true}}",
    )
    target = tmp_path / "target"
    with (
        running(*options, *disks(tmp_path / "first"), target_in(target)) as agent,
        NvmeHost(agent.nvmeof[0]) as nvme,
    ):
        for key in (b"untouched", b"emptied", b"a", b"b", b"b"):
            nvme.store(key, b"old")
        run(agent, "backup create")
    with (
        PausedBucket(target) as bucket,
        running(*options, *disks(tmp_path / "second"), *bucket.options) as agent,
        NvmeHost(agent.nvmeof[0]) as nvme,
    ):
        with bucket.restoring(agent):
            nvme.store(b"emptied", b"")
            for key in (b"a", b"a", b"b"):  # each value ends in another place than the backup's
                nvme.store(key, b"new")
        wanted = {b"untouched": b"old", b"emptied": b"", b"a": b"new", b"b": b"new"}
        assert {key: nvme.retrieve(key)[0] for key in wanted} == wanted


@pytest.mark.parametrize("held_bytes", ["8MiB", "4KiB"], ids=["hold fits", "hold exceeds limit"])
def test_cache_that_comes_during_a_restore_displaces_nothing_of_more_worth(tmp_path, held_bytes):
    target = tmp_path / "target"
    with running(*disks(tmp_path / "former"), target_in(target)) as agent, host(agent) as dpu:
        store(agent, SAVED)
        (chat := dpu.conversation("a")).hold(3600)
        said = say(chat, 0, 2000)
        store(agent, CACHED, persistent=False)
        run(agent, "backup create")
    options = *small_files(tmp_path), f"--set=tenants.chat={{held_bytes: {held_bytes}}}"
    with PausedBucket(target) as bucket, running(*options, *bucket.options, memory="1MiB") as agent:
        with bucket.restoring(agent) as restored:
            store(agent, range(2000, 2600), persistent=False)
        assert restored.result()["conversations"] == 1
        assert figure(agent, "held_bytes") >= 2000 * ROW_BYTES
        store(agent, range(3000, 4500), persistent=False)  # it would evict an unheld conversation
        with host(agent) as dpu:
            assert (found(agent, SAVED), heard(dpu.conversation("a"))) == (SAVED, said)
            assert dpu.conversation("a").read().is_whole
