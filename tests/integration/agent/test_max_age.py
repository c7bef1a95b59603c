"""``max_age_s`` ends each of a tenant's blocks at that age, wherever it is."""

from contextlib import ExitStack, closing

import numpy as np
import pytest

from dpu_agent.upkeep.isolation.feature import CONSENT
from host_driver import KeyStatus, Namespace
from host_driver.cluster import ClusterClient
from host_driver.integrations.agent_link import AgentLink
from kvlane_tools.cluster.local import LocalCluster
from tests.support.agent.set_clock import SetClock
from tests.support.backup.backups import (
    delete,
    disks,
    found,
    keys_of,
    refusal_of,
    run,
    running,
    store,
    target_in,
)
from tests.support.cluster.clusters import await_repair, files_in, shared
from tests.support.conversations.chats import flood, host, stats
from tests.support.offload import codec_tables
from tests.support.offload.codec_tables import connect, tables_in, tables_of
from tests.support.storage import period_files
from tests.support.storage.quota_files import files_at
from tests.support.waiting import wait_until

NAMES = SHORT, _, _ = "short/model", "long/model", "plain"
SOME, LATER = list(range(4)), list(range(4, 8))
AGE_S = 100_000
STEP_S = AGE_S * 6 // 10
"""A block outlasts one such step, and not two."""


def tenants(short_s=AGE_S):
    ages_s = {"short": short_s, "long": 365 * 86_400}
    return [f"--set=tenants.{name}={{max_age_s: {each}}}" for name, each in ages_s.items()]


def blocks_in(agent):
    status = stats(agent)
    return status.store.blocks + status.device_counters.get("nvme_blocks", 0)


@pytest.fixture
def clock(tmp_path):
    return SetClock(tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("tiers", ["memory", "compressed", "hbm"])
def test_a_block_keeps_its_age_in_every_tier_and_its_key_can_be_stored_anew(tmp_path, clock, tiers):
    options = {
        "memory": [],
        "compressed": [*disks(tmp_path / "a"), "--set=nvme.compression=zstd"],
        "hbm": [*disks(tmp_path / "b"), "--set=hbm.capacity_bytes=4MiB"],
    }[tiers]
    has_files = bool(options)
    with clock.running(*tenants(), *options) as agent:

        def demote_and_read():
            with host(agent, "plain") as dpu:
                flood(dpu, has_files * 16 << 20, seed=blocks_in(agent))
            return found(agent, SOME + LATER, SHORT)

        store(agent, SOME, SHORT, persistent=has_files)
        clock.jump(STEP_S)
        store(agent, SOME + LATER, SHORT, persistent=has_files)
        assert demote_and_read() == SOME + LATER
        clock.jump(STEP_S)
        statuses = store(agent, SOME[:2] + LATER, SHORT, persistent=has_files).tolist()
        assert statuses == [KeyStatus.OK] * 2 + [KeyStatus.EXISTS] * len(LATER)
        assert found(agent, SOME + LATER, SHORT) == SOME[:2] + LATER
        clock.jump(STEP_S)
        assert demote_and_read() == SOME[:2]
        assert stats(agent).device_counters["expired_blocks"] == len(SOME + LATER)


@pytest.mark.slow
@pytest.mark.parametrize("compression", ["zstd", "off"])
def test_a_restart_and_a_restore_keep_each_age(tmp_path, clock, compression):
    files, backups = disks(tmp_path / "files"), tmp_path / "backups"
    common = [*tenants(), *["--set=nvme.compression=zstd"] * (compression == "zstd")]
    with clock.running(*common, *files, target_in(backups)) as agent:
        for name in NAMES:
            store(agent, SOME, name)
        clock.jump(STEP_S)
        store(agent, LATER[:2], SHORT)
        store(agent, LATER[2:], SHORT, persistent=False)
        run(agent, "backup create")
    restored = [*disks(tmp_path / "new"), target_in(backups, "restore_from")]
    for options, later in (files, LATER[:2]), (restored, LATER):
        clock.jump(STEP_S)
        with clock.running(*common, *options) as agent:
            assert found(agent, SOME + later, SHORT) == later
            if options is restored:  # it has not taken the expired ones
                assert stats(agent).device_counters["expired_blocks"] == 0
            clock.jump(STEP_S)
            wait_until(lambda: stats(agent).device_counters["nvme_blocks"] == 2 * len(SOME))
            assert [found(agent, SOME + LATER, name) for name in NAMES] == [[], SOME, SOME]
        clock.jump(-2 * STEP_S)


@pytest.mark.slow
def test_a_clock_that_goes_back_prolongs_no_block(tmp_path, clock):
    options = *tenants(), *disks(tmp_path / "files")
    with clock.running(*options) as agent:
        store(agent, SOME, SHORT)
        clock.jump(STEP_S)
        store(agent, LATER, SHORT)
    clock.jump(-10 * AGE_S)
    with clock.running(*tenants(STEP_S), *options[2:]) as agent:
        assert found(agent, SOME + LATER, SHORT) == LATER
        store(agent, SOME, SHORT)
        clock.jump(-10 * AGE_S)
        assert found(agent, SOME + LATER, SHORT) == SOME + LATER


@pytest.mark.slow
def test_another_max_age_holds_for_the_present_blocks(tmp_path, clock):
    files = disks(tmp_path / "files")
    with clock.running(*tenants(), *files) as agent:
        store(agent, SOME, SHORT)
        clock.jump(STEP_S)
        store(agent, LATER, SHORT)
    clock.jump(STEP_S)
    for max_age_s, expected in (10 * AGE_S, SOME + LATER), (AGE_S, LATER), (AGE_S // 2, []):
        with clock.running(*tenants(max_age_s), *files) as agent:
            assert found(agent, SOME + LATER, SHORT) == expected


@pytest.mark.slow
@pytest.mark.parametrize("ages_s", [(0, 9**8), (9**8, 0)], ids=str)
def test_adding_or_removing_max_age_takes_persistent_blocks_only_with_consent(tmp_path, ages_s):
    files = disks(tmp_path / "files")
    former, new = ([f"--set=tenants.short={{max_age_s: {each}}}"] * bool(each) for each in ages_s)
    with running(*former, *files) as agent:
        for name in NAMES:
            store(agent, SOME, name)
    refusal = refusal_of(*new, *files)
    assert "4 persistent or held blocks" in refusal
    assert "max_age_s for 'short'" in refusal
    (tmp_path / "files/disk-0" / CONSENT).touch()
    with running(*new, *files) as agent:
        assert blocks_in(agent) == 2 * len(SOME)
        assert [found(agent, SOME, name) for name in NAMES] == [[], SOME, SOME]


@pytest.mark.slow
@pytest.mark.parametrize("is_restored", [False, True])
def test_the_blocks_of_release_0_4_0_last_until_their_period_ends(tmp_path, clock, is_restored):
    period_files.unpack(tmp_path)
    old, (aged, plain) = period_files.NUMBERS, period_files.NAMESPACES
    options = [*period_files.SETTINGS, *files_at(tmp_path / ("new" if is_restored else "files"))]
    options += [target_in(tmp_path / "target", "restore_from")] * is_restored
    clock.jump_to(period_files.PERIOD_END_S - AGE_S)
    with clock.running(*options) as agent:
        assert found(agent, old, aged) == old
        statuses = store(agent, old + LATER, aged).tolist()
        assert statuses == [KeyStatus.EXISTS] * len(old) + [KeyStatus.OK] * len(LATER)
    with clock.running(*options) as agent:
        assert found(agent, old + LATER, aged) == old + LATER
        clock.jump(2 * AGE_S)
        assert [found(agent, old + LATER, name) for name in (aged, plain)] == [LATER, old]
        wait_until(lambda: stats(agent).device_counters["expired_blocks"] >= len(old))
        assert found(agent, LATER, aged) == LATER


@pytest.mark.slow
def test_another_max_age_takes_the_blocks_of_release_0_4_0_only_with_consent(tmp_path):
    period_files.unpack(tmp_path)
    refusal = refusal_of("--set=tenants.short={max_age_s: 60}", *files_at(tmp_path / "files"))
    assert "max_age_s for 'short'" in refusal


@pytest.fixture
def cluster(clock):
    sizes = "--block-bytes=256KiB", "--capacity=8MiB", "--set=cluster.network=local"
    with closing(LocalCluster(*sizes, shared(copies=2), *tenants(), spawn=clock.spawn)) as cluster:
        yield cluster
        logs = "".join(agent.log.read_text() for agent in cluster.agents)
    assert "Traceback" not in logs, logs


@pytest.mark.slow
def test_fetched_repaired_and_drained_copies_end_with_the_original(tmp_path, clock, cluster):
    first, *others = cluster.add_together([files_in(tmp_path / name) for name in "abc"])
    cluster.settle()
    assert not store(first, SOME, SHORT).any()
    store(first, LATER, SHORT, persistent=False)
    clock.jump(STEP_S)
    wait_until(lambda: found(others[0], LATER[:2], SHORT) == LATER[:2])
    wait_until(lambda: not ClusterClient(first.control).drain(leaves=True).left_blocks)
    first.kill()
    await_repair(cluster)
    assert [found(node, SOME + LATER, SHORT) for node in others] == [SOME + LATER] * 2
    clock.jump(STEP_S)
    assert [found(node, SOME + LATER, SHORT) for node in others] == [[], []]
    assert not store(others[0], SOME, SHORT).any()
    clock.jump(STEP_S)
    others[0].kill()
    assert found(others[1], SOME, SHORT) == SOME
    clock.jump(STEP_S)
    wait_until(lambda: not blocks_in(others[1]))


@pytest.mark.slow
def test_a_replica_does_not_end_with_an_older_equal_block(tmp_path, clock, cluster):
    writer, keeper = cluster.add_together([files_in(tmp_path / name) for name in "ab"])
    cluster.settle()
    store(keeper, SOME, SHORT, persistent=False)
    clock.jump(STEP_S)
    assert KeyStatus.OK in store(writer, SOME, SHORT)
    writer.kill()
    clock.jump(STEP_S)
    assert found(keeper, SOME, SHORT) == SOME


@pytest.mark.slow
def test_an_engine_drops_its_own_blocks_once_in_each_max_age(clock):
    keys, blocks = keys_of(SOME), np.ones((len(SOME), 8), np.uint8)
    with clock.running(*tenants()) as agent, ExitStack() as stack:
        clock.jump_to(20_000 * AGE_S)
        links = [AgentLink(agent.control, Namespace(name=n), deadline_ms=60_000) for n in NAMES[:2]]
        short, long = (stack.enter_context(closing(link)) for link in links)
        lasting = long.generation
        for _ in range(2):
            former = short.generation
            assert short.store(keys, blocks, generation=former).all()
            clock.jump(AGE_S + 100)

            def is_renewed(former=former):
                short.store(keys[:1], blocks[:1], generation=former)
                return short.generation > former and short.is_up

            wait_until(is_renewed)
            assert not short.check(keys[1:]).any()
        assert (long.generation, long.figures.connects) == (lasting, 1)


@pytest.mark.slow
def test_a_recoded_block_keeps_its_age_in_the_files(tmp_path, clock):
    keys, (blocks, positions) = keys_of(SOME), codec_tables.blocks_of(0, len(SOME))
    entry = f"{{max_age_s: {AGE_S}, cold_step: strong, cold_after_s: 1, cold_cores: 1}}"
    tables, files = tables_in(tmp_path / "tables", tables_of()), disks(tmp_path / "files")
    with clock.running(*tenants(), tables, *files) as agent, connect(agent, "fast", SHORT) as dpu:
        assert dpu.store(keys, blocks, positions=positions, persistent=True).ok.all()
    clock.jump(STEP_S)
    with clock.running(f"--set=tenants.short={entry}", tables, *files) as agent:
        wait_until(lambda: stats(agent).device_counters.get("offload_recoded_blocks") == len(keys))
    with clock.running(*tenants(), tables, *files) as agent, connect(agent, "fast", SHORT) as dpu:
        assert dpu.exist(keys).all()
        clock.jump(STEP_S)
        assert not dpu.exist(keys).any()


@pytest.mark.slow
def test_a_compacted_block_keeps_its_age(tmp_path, clock):
    options = *tenants(), *files_at(tmp_path / "files")
    with clock.running(*options) as agent:
        store(agent, SOME, SHORT)
        clock.jump(STEP_S)
        for first in range(0, 1500, 100):  # later segments keep more, so the first is compacted
            numbers = range(first, first + 100)
            assert not store(agent, numbers, "plain").any()
            delete(agent, [each for each in numbers if each % 5 or first < 500], "plain")
    with clock.running(*options) as agent:
        assert found(agent, SOME, SHORT) == SOME
        clock.jump(STEP_S)
        assert found(agent, SOME, SHORT) == []
