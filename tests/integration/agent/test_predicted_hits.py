"""A real agent predicts its hit rate at other capacities, and names the causes of its misses."""

from contextlib import ExitStack

import numpy as np
import pytest

from host_driver import DriverConfig, KeyStatus, connect_sync
from kvlane.customers import BY_SALT, HALF_BITS, HALF_MASK, KEY_MAGIC, customer_id, customer_label
from kvlane.namespace import Namespace
from tests.support.agent.metrics_page import scrape
from tests.support.agent.replays import BLOCK_BYTES, kvlane, replay, status_of
from tests.support.agent.secured_agent import SecuredAgent
from tests.support.agent.set_clock import SetClock
from tests.support.agent_process import AgentProcess
from tests.support.backup.backups import disks, running
from tests.support.blocks import random_keys
from tests.support.conversations.chats import host

CHAT = "--requests=400", "--concurrency=1"


def agent_of(blocks):
    return AgentProcess(f"--capacity={blocks * BLOCK_BYTES}", "--metrics=127.0.0.1:0")


def test_status_and_metrics_show_the_curve_once_there_is_enough_traffic():
    with agent_of(1000) as agent:
        replay(agent, "--requests=5")
        assert "too little traffic" in kvlane("status", agent.control).output
        assert scrape(agent.metrics).value("kvlane_hit_curve_ready") == 0
        replay(agent, *CHAT)
        status, page = status_of(agent), scrape(agent.metrics)
        shown = kvlane("status", agent.control).output
    rates, misses = status["hit_curve"]["hit_rates"], status["hit_curve"]["misses"]
    assert rates["0.5"] < rates["1"] < rates["2"] <= rates["8"] <= rates["unbounded"] + 1e-9
    assert rates["1"] == pytest.approx(status["hit_rate"])
    assert sum(misses.values()) == pytest.approx(1 - status["hit_rate"])
    assert f"{rates['2']:.0%} with 7.8 MiB" in shown
    assert f"{misses['evicted']:.1%} evicted" in shown
    assert page.value("kvlane_predicted_hit_ratio", capacity="2") == rates["2"]
    assert page.value("kvlane_miss_cause_ratio", cause="evicted") == misses["evicted"]


@pytest.mark.slow
def test_the_prediction_is_near_agents_of_those_capacities():
    rates = {}
    for blocks in 500, 1000, 2000:
        with agent_of(blocks) as agent:
            figures = replay(agent, *CHAT)
            rates[blocks] = figures["hit_rate"], status_of(agent)["hit_curve"]["hit_rates"]
    predicted = rates[1000][1]
    assert predicted["0.5"] == pytest.approx(rates[500][0], abs=0.03)
    assert predicted["2"] == pytest.approx(rates[2000][0], abs=0.03)
    assert predicted["unbounded"] == pytest.approx(figures["unbounded_hit_rate"], abs=0.03)


def misses_after(agent, change):
    """Store blocks, change something, and look all up again."""
    keys = random_keys(1536)
    with host(agent) as dpu:
        for first in range(0, len(keys), 64):
            dpu.store(keys[first : first + 64], np.ones((64, BLOCK_BYTES), np.uint8))
            status_of(agent)  # no ring fills, so the sample has every key
        change(dpu, keys)
        dpu.exist(keys)
    return status_of(agent)["hit_curve"]["misses"]


@pytest.mark.slow
@pytest.mark.parametrize("is_cleared", [False, True], ids=["deleted", "cleared"])
def test_removed_blocks_count_as_deleted(is_cleared):
    with running() as agent:

        def remove(dpu, keys):
            kvlane("clear", agent.control, "--yes") if is_cleared else dpu.delete(keys)

        misses = misses_after(agent, remove)
    assert causes_in(misses) == {"deleted": 1}


def causes_in(misses):
    return {cause: part for cause, part in misses.items() if part}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("scope", "deleted"),
    [
        ("", 4),
        ("--tenant=team", 3),
        ("--namespace=team/a", 1),
        (f"--tenant=team/{customer_label(customer_id('team', 'ann'))}", 1),
    ],
)
def test_evicted_blocks_count_as_deleted_in_the_scope_of_a_clear_alone(scope, deleted):
    names = "team/a", "team/b", f"team/c{BY_SALT}", "other"
    keys = random_keys(4 * 512).reshape(4, 512, -1).copy()
    words = keys[2].view(np.int64)
    words[:, 1] = (words[:, 0] & HALF_MASK ^ KEY_MAGIC) << HALF_BITS
    words[:, 3] = words[:, 1] ^ customer_id("team", "ann")
    with running(memory="1MiB") as agent, ExitStack() as stack:
        hosts = [connect_sync(agent.control, namespace=Namespace(name=each)) for each in names]
        for dpu in hosts:
            stack.enter_context(dpu)
        for dpu, own in (*zip(hosts, keys, strict=True), (hosts[3], random_keys(4096)[-512:])):
            for first in range(0, len(own), 64):
                dpu.store(own[first : first + 64], np.ones((64, BLOCK_BYTES), np.uint8))
                status_of(agent)
        kvlane("clear", agent.control, "--yes", *scope.split())
        for dpu, own in zip(hosts, keys, strict=True):
            assert not dpu.exist(own).any()
        misses = status_of(agent)["hit_curve"]["misses"]
    assert causes_in(misses) == causes_in({"deleted": deleted / 4, "evicted": 1 - deleted / 4})


@pytest.mark.slow
def test_blocks_that_the_write_budget_skips_count_as_not_admitted(tmp_path):
    spent = "--set=nvme.drive_writes_per_day=0.0001"
    with running(*disks(tmp_path / "files"), spent, memory="1MiB") as agent:
        misses = misses_after(agent, lambda *_: None)
    assert misses["not_admitted"] > 0.5
    assert misses["evicted"] == misses["never_seen"] == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    ("status", "pipeline", "nbytes"),
    [(KeyStatus.BAD_LENGTH, "", 2 * BLOCK_BYTES), (KeyStatus.BAD_DATA, "int8", 1001)],
)
def test_refused_blocks_count_as_not_admitted(status, pipeline, nbytes):
    keys, config = random_keys(1024), DriverConfig(pipeline=pipeline)
    with (
        AgentProcess("--capacity=4MiB", "--block-bytes=4KiB") as agent,
        connect_sync(agent.control, namespace=Namespace(kv_dtype="float16"), config=config) as dpu,
    ):
        assert (dpu.store(keys, np.ones((len(keys), nbytes), np.uint8)).statuses == status).all()
        dpu.match(keys)
        assert status_of(agent)["hit_curve"]["misses"]["not_admitted"] == 1


@pytest.mark.slow
@pytest.mark.parametrize("has_files", [False, True], ids=["evicted too", "with files"])
def test_expired_blocks_count_as_deleted(tmp_path, has_files):
    clock, keys = SetClock(tmp_path), random_keys(1024)
    tiers = disks(tmp_path / "files") if has_files else ["--capacity=1MiB"]
    with (
        clock.running("--set=tenants.brief={max_age_s: 1000}", *tiers) as agent,
        host(agent, "brief") as dpu,
    ):
        for first in range(0, len(keys), 64):
            dpu.store(keys[first : first + 64], np.ones((64, BLOCK_BYTES), np.uint8))
            dpu.stats()
        clock.jump(1001)
        assert not dpu.exist(keys).any()
        curve = dpu.stats().hit_curve
    assert causes_in(curve.misses) == {"deleted": 1}
    assert curve.hit_rates["unbounded"] == 0


@pytest.mark.slow
def test_an_agent_does_not_claim_that_blocks_from_before_its_start_are_new():
    with agent_of(1000) as agent, host(agent) as dpu:
        dpu.exist(random_keys(1024))
        assert "100.0% new or forgotten" in kvlane("status", agent.control).output


@pytest.mark.slow
def test_only_an_administrator_sees_the_curve(tmp_path):
    with SecuredAgent(tmp_path) as agent, agent.connect("ann") as ann:
        ann.match(random_keys(1024))
        assert not ann.stats().HasField("hit_curve")
        with agent.client("root") as root:
            assert root.stats().hit_curve.misses["never_seen"] == 1
