"""Hosts follow a cluster: they learn its members, spread over them, and move between calls."""

import asyncio
import itertools
import threading
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import numpy as np
import pytest

import host_driver
from host_driver import DriverConfig, FallbackConfig, errors
from host_driver.cluster import ClusterClient
from host_driver.connection.session import Session
from host_driver.fallback.breaker import CircuitBreaker
from host_driver.fallback.moves import MemberMoves
from tests.support.agent.metrics_page import scrape
from tests.support.cluster.clusters import (
    BLOCK_BYTES,
    cluster_of,
    command,
    keys_of,
    retrieved,
    store,
)
from tests.support.conversations.chats import heard, say
from tests.support.ports import held_address
from tests.support.waiting import wait_until

SMALL = DriverConfig(staging_bytes=1 << 20)


@pytest.mark.slow
def test_hosts_spread_to_a_newcomer_and_leave_a_member_without_a_failed_call():
    with cluster_of(1, "--capacity=64MiB") as cluster, ExitStack() as undo:
        first, stop = cluster.agents[0], threading.Event()
        target = f"cluster://{first.control}"
        hosts = [
            undo.enter_context(host_driver.connect_sync(target, config=SMALL)) for _ in range(4)
        ]
        chats = [each.conversation(str(number)) for number, each in enumerate(hosts)]
        drafts = [say(chat, 0, 300, commits=False) for chat in chats]
        buffers = [each.alloc(BLOCK_BYTES) for each in hosts]

        def work():
            for seed in itertools.count():
                store(dpu := hosts[seed % 4], keys := keys_of(seed % 400, 1))
                dpu.retrieve(keys, [buffers[seed % 4]])
                if stop.wait(0.005):
                    return

        working = undo.enter_context(ThreadPoolExecutor(1)).submit(work)
        undo.callback(stop.set)
        second = cluster.add()
        wait_until(lambda: Counter(each.health().agent for each in hosts)[second.control] >= 2)
        assert [chat.commit() for chat in chats] == [1] * 4
        assert command(first, "leave", "--json")["sessions"] == 0
        first.process.terminate()
        assert first.process.wait() == 0
        stop.set()
        working.result()
        assert [heard(chat) for chat in chats] == drafts
        assert {(e.health().agent, e.health().outages) for e in hosts} == {(second.control, 0)}
        assert all(retrieved(hosts[0], keys_of(0, 1)))
        for dpu, buffer in zip(hosts, buffers, strict=True):
            dpu.free(buffer)


@pytest.mark.slow
@pytest.mark.parametrize("moment", ["while it lists the members", "after a missed heartbeat"])
def test_a_host_moves_without_an_outage_whenever_a_drain_begins(monkeypatch, moment):
    fallback = FallbackConfig(heartbeat_ms=20, missed_beats=10_000)
    look, start, note_beat = MemberMoves.look, Session.start, CircuitBreaker.note_beat
    is_ready = threading.Event()

    def look_until_the_drain(moves, session):
        found = look(moves, session)
        is_ready.set()
        wait_until(lambda: session.draining or session.address != own.control)
        return found

    def start_elsewhere_only(session, *arguments, **options):
        if session.address != own.control:
            start(session, *arguments, **options)

    def note_a_miss(breaker, has_answered):
        note_beat(breaker, has_answered)
        if not has_answered:
            is_ready.set()

    with cluster_of(2) as cluster:
        own, other = cluster.agents
        if moment == "while it lists the members":
            monkeypatch.setattr(MemberMoves, "look", look_until_the_drain)
        else:
            monkeypatch.setattr(Session, "start", start_elsewhere_only)
            monkeypatch.setattr(CircuitBreaker, "note_beat", note_a_miss)
        with host_driver.connect_sync_with_fallback(own.control, fallback=fallback) as dpu:
            wait_until(is_ready.is_set)
            command(own, "drain")
            wait_until(lambda: dpu.health().agent == other.control)
            assert (dpu.health().moves, dpu.health().outages) == (1, 0)


@pytest.mark.slow
def test_a_host_goes_to_its_zone_when_its_own_agent_dies_and_returns_to_it():
    fallback = FallbackConfig(heartbeat_ms=200, missed_beats=25, good_beats=1)
    with held_address() as control, cluster_of(1, "--set=cluster.network=local") as cluster:
        own_options = f"--listen={control}", "--set=cluster.zone=x"
        near, own = cluster.add("--set=cluster.zone=x"), cluster.add(*own_options)
        cluster.settle()

        async def in_zone():
            async with await host_driver.connect(
                f"cluster://{cluster.agents[0].control}?zone=x"
            ) as dpu:
                return dpu.health().agent

        assert asyncio.run(in_zone()) in (near.control, control)
        with host_driver.connect_sync_with_fallback(control, fallback=fallback) as dpu:
            assert dpu.health().agent == control
            own.kill()
            wait_until(lambda: dpu.health().agent == near.control)
            cluster.add(*own_options)
            wait_until(lambda: dpu.health().agent == control)
            assert dpu.health().outages == 1


@pytest.mark.slow
def test_a_commit_whose_session_is_given_up_says_that_it_may_have_lasted(monkeypatch):
    with (
        cluster_of(1) as cluster,
        host_driver.connect_sync(f"cluster://{cluster.agents[0].control}") as dpu,
    ):
        said = say(chat := dpu.conversation("a"), 0, 5, commits=False)
        converse = (session := dpu._switch.session).converse

        def lose_the_answer(method, request):
            answer = converse(method, request)
            if getattr(request, "commits", False):
                dpu._switch.give_up(session, errors.TransferError("the test ends it"))
                wait_until(lambda: dpu.health().uses_agent)
                session.require_open()
            return answer

        monkeypatch.setattr(session, "converse", lose_the_answer)
        with pytest.raises(errors.AgentUnreachableError, match="may have taken effect"):
            chat.commit()
        assert heard(dpu.conversation("a")) == said


@pytest.mark.slow
def test_a_member_of_another_cluster_is_refused_and_one_without_a_name_is_not():
    with cluster_of(1, "--set=cluster.name=blue", "--set=metrics.listen=127.0.0.1:0") as cluster:
        blue, green = cluster.agents[0], cluster.add("--set=cluster.name=green")
        assert ClusterClient(green.control).join([blue.address]) == []
        assert "is in cluster 'green', and this agent in 'blue'" in blue.log.read_text()
        green.kill()
        cluster.add("--set=cluster.name=''")
        cluster.settle()
        assert "in cluster blue" in (status := command(blue, "status"))
        assert "2 nodes: the fewest that are recommended" in status
        with host_driver.connect_sync(blue.control) as dpu:
            for seed in range(4):
                dpu.store(keys_of(seed, 200), np.zeros((200, BLOCK_BYTES), np.uint8))
        wait_until(
            lambda: scrape(blue.metrics).value(
                "kvlane_evicted_block_age_seconds_count", tier="memory"
            )
        )
        page = scrape(blue.metrics)
        assert (
            0
            < page.value("kvlane_lane_busy_seconds_total", lane="0")
            < page.value("kvlane_uptime_seconds")
        )
        assert page.value("kvlane_cluster_recommended_members") == 2


def test_a_cluster_target_without_an_agent_fails_at_once():
    with held_address() as address, pytest.raises(errors.AgentUnreachableError):
        host_driver.connect_sync(f"cluster://{address}")
