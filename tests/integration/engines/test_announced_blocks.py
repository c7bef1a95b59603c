"""The jobs of vLLM's tier and the inventory for routers, with real agents but without vLLM."""

from __future__ import annotations

import gc
import itertools
import mmap
from contextlib import ExitStack, closing
from functools import partial

import numpy as np
import pytest

from host_driver import DriverConfig, Namespace
from host_driver.integrations import inventory
from host_driver.integrations.agent_link import AgentLink
from host_driver.integrations.inventory import Inventory, Notice, Offer
from host_driver.integrations.mover import in_place
from host_driver.integrations.mover.threads import Mover
from host_driver.integrations.vllm.tier import jobs as tier_jobs
from host_driver.integrations.vllm.tier.jobs import TierJob, TierJobs
from kvlane_tools.command_line.status import fetch_report
from tests.support.agent_process import AgentProcess
from tests.support.cluster.clusters import cluster_of, files_in, keys_of, restart
from tests.support.driver.driver_calls import frozen
from tests.support.waiting import wait_until

NAMES = [b"one", b"two", b"three"]


def tier(target, rows, deadline_ms=60_000, *, announces=True, **config):
    namespace = Namespace(name="team/vllm-tier org/model 0a1b2c3d")
    link = AgentLink(target, namespace, config=DriverConfig(**config), deadline_ms=deadline_ms)
    return closing(TierJobs(link, bytes(32), rows, announces=announces))


def new_rows():
    return np.random.default_rng(1).integers(256, size=(6, 8192), dtype=np.uint8)


def moved(jobs, row_ids, *, is_load):
    jobs.submit(TierJob(7, NAMES, row_ids, is_load))
    jobs.wait_for_jobs()
    (job,) = jobs.take_ended()
    return job.moved


def found(jobs, request_id):
    def answers():
        return [jobs.lookups.lookup(request_id, name) for name in NAMES]

    wait_until(lambda: jobs.lookups.ask() or None not in answers())
    return answers()


def events(announced, count):
    taken = []
    wait_until(lambda: taken.extend(announced.take_events()) or len(taken) >= count)
    return taken


@pytest.mark.slow
@pytest.mark.parametrize("link", ["udp", "pcie"])
def test_rows_move_in_place_and_a_lost_one_is_not_promised_again(link):
    with AgentProcess(f"--link={link}") as agent, mmap.mmap(-1, 6 * 8192) as memory:
        rows = np.frombuffer(memory, np.uint8).reshape(6, -1)
        rows[:] = new_rows()
        with tier(agent.control, rows, device_options={"link": link}) as jobs:
            assert found(jobs, "a") == [False] * 3
            assert moved(jobs, [0, 1, 2], is_load=False) == NAMES
            assert events(jobs.inventory, 3) == [(False, name) for name in NAMES]
            assert found(jobs, "b") == [True] * 3
            jobs._link.call(lambda dpu: dpu.delete(jobs._keys([b"two"])), None)
            assert moved(jobs, [5, 4, 3], is_load=True) == [b"one", b"three"]
            assert np.array_equal(rows[[5, 3]], rows[[0, 2]])
            assert found(jobs, "b") == [True, False, True]
            assert events(jobs.inventory, 1) == [(True, b"two")]
            jobs.forget_all()
            assert sorted(events(jobs.inventory, 2)) == [(True, b"one"), (True, b"three")]
            assert found(jobs, "b") == [False] * 3
            agent.process.kill()
            assert moved(jobs, [5, 4, 3], is_load=True) == []
        del rows  # the mapping closes only if no view is left


@pytest.fixture
def no_collector(monkeypatch):
    """``gc.collect`` does nothing while another thread collects."""
    monkeypatch.setattr(gc, "collect", lambda: 0)
    gc.disable()
    yield
    gc.enable()


@pytest.mark.slow
@pytest.mark.usefixtures("no_collector")
@pytest.mark.parametrize("link", ["udp", "pcie"])
@pytest.mark.parametrize("lost_in", ["announcement", "send", "load", "store"])
def test_a_closed_tier_holds_no_row_after_the_loss_of_its_agent(link, lost_in):
    with AgentProcess(f"--link={link}") as agent, mmap.mmap(-1, 6 * 8192) as memory:
        rows = np.frombuffer(memory, np.uint8).reshape(6, -1)
        with tier(agent.control, rows, device_options={"link": link}) as jobs:
            session = jobs._link._supervisor.switch.session
            if lost_in != "announcement":
                assert moved(jobs, [0, 1, 2], is_load=False) == NAMES
            post, post_in_stream = session.post, session.poller.post_in_stream

            def kill_and(send, operation):
                if lost_in in ("load", "store"):
                    with frozen(agent.process.pid):
                        send(operation)
                        agent.process.kill()
                    return
                agent.process.kill()
                agent.process.wait()
                if lost_in == "send":
                    wait_until(lambda: session.poller.failure)
                send(operation)

            session.post = partial(kill_and, post)
            session.poller.post_in_stream = partial(kill_and, post_in_stream)
            assert moved(jobs, [3, 4, 5], is_load=lost_in != "store") == []
        del rows  # the mapping closes only if no view is left


@pytest.mark.slow
def test_a_frozen_agent_blocks_no_call_and_ends_every_job():
    with AgentProcess() as agent, tier(agent.control, new_rows(), 1000) as jobs:
        wait_until(lambda: moved(jobs, [0, 1, 2], is_load=False) == NAMES)
        with frozen(agent.process.pid):
            assert jobs.lookups.lookup("a", b"one") is None
            assert found(jobs, "a") == [False] * 3
            assert moved(jobs, [3, 4, 5], is_load=True) == []


@pytest.mark.slow
def test_a_frozen_agent_costs_all_queued_jobs_one_deadline(monkeypatch):
    monkeypatch.setattr(in_place, "BATCH_BYTES", 1)
    with AgentProcess() as agent, tier(agent.control, new_rows(), 1000, announces=False) as jobs:
        wait_until(lambda: moved(jobs, [0, 1, 2], is_load=False) == NAMES)
        with frozen(agent.process.pid):
            calls = jobs._link.figures.calls
            for number in range(20):
                jobs.submit(TierJob(number, NAMES, [3, 4, 5], is_load=bool(number % 2)))
            jobs.wait_for_jobs()
            assert [job.moved for job in jobs.take_ended()] == [[]] * 20
            assert jobs._link.figures.calls - calls <= 4, "only the batches in flight may wait"


@pytest.mark.slow
def test_long_jobs_and_those_behind_them_go_on_while_the_agent_answers(monkeypatch):
    hours = itertools.count(step=3600)
    monkeypatch.setattr(in_place, "BATCH_BYTES", 1)
    monkeypatch.setattr(tier_jobs, "Mover", partial(Mover, clock_s=lambda: next(hours)))
    with AgentProcess() as agent, tier(agent.control, new_rows()) as jobs:
        for is_load in (False, True):
            for number in range(4):
                jobs.submit(TierJob(number, NAMES, [0, 1, 2], is_load))
            jobs.wait_for_jobs()
            assert [job.moved for job in jobs.take_ended()] == [NAMES] * 4


@pytest.mark.slow
def test_announced_blocks_follow_another_member_through_its_restart(tmp_path):
    with cluster_of(1) as cluster, ExitStack() as stack:
        holder = cluster.add(*files_in(tmp_path))
        cluster.settle()
        with tier(holder.control, new_rows(), pipeline="zstd") as first:
            assert moved(first, [0, 1, 2], is_load=False) == NAMES
            rows, keys = first._rows[:3], first._keys(NAMES)
            assert first._link.call(lambda dpu: dpu.store(keys, rows, persistent=True).ok.all(), 0)
        second = stack.enter_context(tier(cluster.agents[0].control, new_rows()))
        for is_first in (True, False):
            wait_until(lambda: second._link.check(keys).all())
            second.inventory.offer(Offer.of(dict.fromkeys(NAMES, Notice("stored", "removed"))))
            assert events(second.inventory, 3) == ["stored"] * 3
            if is_first:
                holder.kill()
                assert events(second.inventory, 3) == ["removed"] * 3
                restart(cluster, holder, *files_in(tmp_path))


def test_a_check_of_many_keys_leaves_the_hit_rate_alone():
    keys = [key.tobytes() for key in keys_of(1, 2500)]
    with (
        AgentProcess() as agent,
        closing(AgentLink(agent.control, Namespace(), deadline_ms=60_000)) as link,
    ):
        assert link.store(keys[::7], [b"x"] * len(keys[::7])).all()
        assert link.check(keys).tolist() == [number % 7 == 0 for number in range(2500)]
        assert link.call(lambda dpu: dpu.exist(keys[:7]).sum(), 0) == 1
        assert fetch_report(agent.control, "").lookups.lacked == 7


def test_an_inventory_announces_once_and_withdraws_beyond_its_limit(monkeypatch):
    monkeypatch.setattr(inventory, "MAX_ANNOUNCED_BLOCKS", 2)
    with closing(Inventory(lambda names: np.array([n != b"never" for n in names]))) as announced:
        notices = {name: Notice(b"+" + name, b"-" + name) for name in (b"never", *NAMES)}
        announced.offer(Offer.of(notices))
        assert events(announced, 4) == [b"+one", b"+two", b"+three", b"-one"]
        announced.offer(Offer.of({b"three": notices[b"three"]}))
        wait_until(lambda: not announced.is_busy)


def test_adjacent_stored_blocks_are_announced_as_one_run():
    names = [b"%d" % number for number in range(1500)]
    with closing(Inventory(lambda asked: np.array([n != b"7" for n in asked]))) as announced:
        for _ in range(2):
            announced.offer(Offer(names, lambda run: [run], names))
        assert events(announced, 3) == [slice(0, 7), slice(8, 1000), slice(1000, 1500)]
        wait_until(lambda: not announced.is_busy)


@pytest.mark.slow
def test_a_frozen_agent_loses_no_announced_or_offered_block():
    with AgentProcess() as agent, tier(agent.control, new_rows(), 500) as jobs:
        wait_until(lambda: moved(jobs, [0, 1, 2], is_load=False) == NAMES)
        wait_until(lambda: jobs._link.store(jobs._keys([b"late"]), [b"x"]).all())
        assert len(events(jobs.inventory, 3)) == 3
        with frozen(agent.process.pid):
            jobs.inventory.offer(Offer.of({b"late": Notice("stored", "removed")}))
            wait_until(lambda: jobs._link.figures.skipped > 1 and not jobs.inventory.is_busy)
        assert events(jobs.inventory, 1) == ["stored"]
