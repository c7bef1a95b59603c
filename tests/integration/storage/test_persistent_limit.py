"""An agent keeps what it has acknowledged as persistent or held, and refuses what does not fit."""

import re
from contextlib import closing
from itertools import compress

import pytest

from host_driver import KeyStatus
from kvlane.errors import KvlaneError, OverQuotaError
from kvlane_tools.nvme_host import NvmeHost
from tests.support.agent_process import AgentProcess
from tests.support.backup.backups import BLOCK_BYTES, delete, disks, found, run, running, store
from tests.support.cluster.clusters import shared
from tests.support.conversations.chats import heard, host, say, stats
from tests.support.forks import QuickCluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

MOST = 358
"""The blocks in four fifths of 14 segments."""
LOW = "persistent_space_low"
LAYOUTS = {
    "plain": (),
    "compressed": ("--set=nvme.compression=zstd",),
    "three tiers": ("--set=hbm.capacity_bytes=2MiB",),
    "reuse": ("--set=nvme.policy=reuse",),
    "few slots": ("--set=nvme.mean_block_bytes=128KiB",),
    "parity": (),
}


def files_in(folder, capacity="16MiB", parity=0):
    return *disks(folder / "files", 1 + 2 * parity, parity, capacity), "--nvme-segment=1MiB"


def fill(agent, first=0, name="team-a"):
    """Store persistent blocks until a whole call is refused; return the acknowledged ones."""
    kept = []
    for at in range(first, first + 2000, 16):
        statuses = store(agent, numbers := range(at, at + 16), name)
        assert set(statuses) <= {KeyStatus.OK, KeyStatus.NOT_PERSISTENT}
        kept += compress(numbers, statuses == KeyStatus.OK)
        if statuses.all():
            return kept
    raise AssertionError("the agent takes more than its SSDs hold")


def flood(agent, name="team-a"):
    """Store more cache than the tier holds, the last of which must come back from the SSDs."""
    for at in range(10_000, 10_800, 16):
        assert not store(agent, range(at, at + 16), name, persistent=False).any()
    assert found(agent, latest := list(range(10_784, 10_800)), name) == latest


def refusal_of(*options):
    with pytest.raises(AssertionError) as failed:
        AgentProcess("--capacity=8MiB", "--block-bytes=256KiB", *options).__enter__()
    assert "Traceback" not in str(failed.value)
    return str(failed.value)


@pytest.mark.parametrize("layout", LAYOUTS)
def test_a_full_agent_refuses_serves_cache_and_takes_blocks_after_deletions(tmp_path, layout):
    files = files_in(tmp_path, "8MiB", 1) if layout == "parity" else files_in(tmp_path)
    options = *files, *LAYOUTS[layout]
    with running(*options, memory="2MiB") as agent:
        kept = fill(agent)
        assert len(kept) > 100
        wait_until(lambda: LOW in stats(agent).conditions)
        flood(agent)
        assert found(agent, kept) == kept
    with running(*options, memory="2MiB") as agent:
        kept += fill(agent, 2000)
        flood(agent)
        delete(agent, kept[::4])
        del kept[::4]
        assert len(new := fill(agent, 4000)) > len(kept) // 4
        assert found(agent, kept + new) == kept + new
    with running(*options, memory="2MiB") as agent:
        assert found(agent, kept + new) == kept + new


def test_cache_on_the_ssds_of_a_full_agent_is_not_acknowledged_as_persistent(tmp_path):
    with running(*files_in(tmp_path)) as agent:
        store(agent, cache := range(5000, 5016), persistent=False)
        wait_until(lambda: stats(agent).device_counters["nvme_blocks"] == len(cache))
        assert len(kept := fill(agent)) == MOST
        assert set(store(agent, cache)) == {KeyStatus.NOT_PERSISTENT}
        assert not store(agent, kept[:16]).any()


@pytest.mark.parametrize("option", ["", "--persistent"])
def test_a_clear_takes_the_blocks_whose_persistence_was_refused(tmp_path, option):
    with running(*files_in(tmp_path)) as agent:
        kept = fill(agent)
        assert store(agent, range(5000, 5016)).all()
        left = [] if option else kept
        assert run(agent, f"clear --yes {option}")["kept_blocks"] == len(left)
        assert found(agent, [*range(kept[-1] + 33), *range(5000, 5016)]) == left


def test_longer_blocks_than_the_files_take_are_refused_with_a_remedy_that_works(tmp_path):
    with running(*(files := disks(tmp_path / "files")), memory="64MiB") as agent:
        assert not store(agent, range(4)).any()
    told = refusal_of(*files, "--capacity=64MiB", "--block-bytes=8MiB")
    most = re.search(
        r"blocks of up to (\d+) bytes, so lower store.block_bytes", " ".join(told.split())
    )
    with running(*files, f"--block-bytes={most[1]}", memory="64MiB") as agent:
        assert found(agent, list(range(4))) == list(range(4))


def test_the_condition_comes_before_the_first_refusal(tmp_path):
    with running(*files_in(tmp_path)) as agent:
        assert not store(agent, range(MOST * 9 // 10)).any()
        wait_until(lambda: "in the SSD tier" in stats(agent).conditions.get(LOW, ""))
        counters = stats(agent).device_counters
        assert counters["nvme_refused_persistent"] == 0
        assert counters["nvme_persistent_free_bytes"] // BLOCK_BYTES == MOST - MOST * 9 // 10


def test_a_full_agent_commits_and_refuses_a_hold_until_it_is_cleared(tmp_path):
    with running(*files_in(tmp_path), memory="2MiB") as agent, host(agent) as dpu:
        (held := dpu.conversation("held")).hold(3600)
        said, theirs = say(held, 0, 640), list(range(10))
        store(agent, theirs, "team-b")
        assert len(kept := fill(agent)) == MOST - 20
        later = say(chat := dpu.conversation("later"), 1, 640)
        with pytest.raises(OverQuotaError, match="delete persistent blocks"):
            chat.hold(3600)
        assert heard(chat) == later
        run(agent, "clear --yes --tenant=team-a")
        assert found(agent, kept) == kept
        run(agent, "clear --yes --persistent --tenant=team-a")
        chat.hold(3600)
    with running(*files_in(tmp_path), memory="2MiB") as agent, host(agent) as dpu:
        assert (found(agent, kept), found(agent, theirs, "team-b")) == ([], theirs)
        run(agent, "clear --yes --persistent")
        assert len(fill(agent)) == MOST - 20
        flood(agent)
        assert [heard(dpu.conversation(name)) for name in ("held", "later")] == [said, later]


def test_persistent_blocks_leave_other_shares_their_room_and_outlast_a_smaller_one(tmp_path):
    def options(share):
        return *files_in(tmp_path), f"--set=tenants.team-a={{share: {share}}}"

    with running(*options(0.5), memory="2MiB") as agent:
        assert len(kept := fill(agent)) == MOST // 2
        wait_until(lambda: "the share of 'team-a'" in stats(agent).conditions.get(LOW, ""))
    with running(*options(0.1), memory="2MiB") as agent:
        assert fill(agent, 2000) == []
        flood(agent, "team-b")
        assert len(theirs := fill(agent, name="team-b")) == MOST // 2
        assert (found(agent, kept), found(agent, theirs, "team-b")) == (kept, theirs)


def test_a_full_agent_fails_an_nvme_store_and_keeps_the_former_value(tmp_path):
    namespaces = "--set=nvmeof.namespaces={nvme: {hosts: any, persistent: true}}"
    options = *files_in(tmp_path), "--nvmeof=tcp://127.0.0.1:0", namespaces
    old, new = b"o" * BLOCK_BYTES, b"n" * BLOCK_BYTES
    with running(*options) as agent:
        with NvmeHost(agent.nvmeof[0]) as nvme:
            nvme.store(b"a", old)
        kept = fill(agent)
        with NvmeHost(agent.nvmeof[0]) as nvme:
            for key in b"a", b"b":
                with pytest.raises(KvlaneError):
                    nvme.store(key, new)
            assert (nvme.retrieve(b"a")[0], nvme.exist(b"b")) == (old, False)
            delete(agent, kept[:1])
            nvme.store(b"a", new)
            assert nvme.retrieve(b"a")[0] == new


@pytest.mark.parametrize("copies", [1, 2])
def test_a_full_cluster_keeps_its_persistent_blocks_until_they_are_cleared(tmp_path, copies):
    common = "--capacity=2MiB", "--block-bytes=256KiB", shared(copies=copies)
    with closing(QuickCluster(*common, parent_folder=tmp_path)) as cluster:
        first, second = cluster.add_together([[*files_in(tmp_path / name)] for name in "ab"])
        cluster.settle()
        wait_until(lambda: not store(first, [9000]).any())
        assert len(kept := fill(first)) > MOST - 32
        flood(first)
        assert found(first, kept) == kept
        run(second, "clear --yes --persistent --all-nodes")
        assert found(first, kept) == found(second, kept) == []
        wait_until(lambda: not store(first, range(16)).any())


@pytest.mark.parametrize(
    ("setting", "remedy"),
    [
        ("nvme.capacity_bytes=4MiB", r"nvme\.capacity_bytes to \w+"),
        ("nvme.mean_block_bytes=256KiB", r"nvme\.capacity_bytes to \w+"),
        ("store.block_bytes=4KiB", r"store\.block_bytes to \w+"),
    ],
)
@pytest.mark.parametrize("kind", ["persistent", "held"])
def test_a_start_without_room_is_refused_and_its_remedy_works(tmp_path, kind, setting, remedy):
    files, numbers, said = files_in(tmp_path), [], []
    with running(*files) as agent, host(agent) as dpu:
        if kind == "held":
            (chat := dpu.conversation("a")).hold(3600)
            said = say(chat, 0, 10_000)
        else:
            assert not store(agent, numbers := list(range(200))).any()
    refusal = refusal_of(*files, f"--set={setting}")
    assert "persistent or held blocks" in refusal
    mended = re.search(remedy, refusal)[0].replace(" to ", "=")
    with running(*files, f"--set={setting}", f"--set={mended}") as agent, host(agent) as dpu:
        assert heard(dpu.conversation("a")) == said
        assert not numbers or found(agent, numbers) == numbers
