"""Held: members of a large cluster ask and answer in compiled code, and Python takes the rest."""

from __future__ import annotations

import asyncio
import socket
import struct
from contextlib import AsyncExitStack, ExitStack, closing, contextmanager

import numpy as np
import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

import host_driver
from dpu_agent.cluster.protocol.placement.homes import fingerprints_of
from dpu_agent.data.remote.queries import QUERIES
from dpu_agent.security.cluster_key_file import add_key, read_keys
from host_driver import DriverConfig, Namespace
from host_driver.cluster import ClusterClient
from kvlane.base.settings.config import parse_endpoint
from kvlane.capsule import KeyStatus
from tests.support.cluster.clusters import (
    BLOCK_BYTES,
    cluster_of,
    host_of,
    keys_of,
    retrieved,
    shared,
    store,
)
from tests.support.driver.driver_calls import frozen
from tests.support.waiting import wait_until

PLACED = {"mirror_members": 0, "directory_replicas": 1}
OPTIONS = f"--capacity={2048 * BLOCK_BYTES}", "--set=cluster.network=local"
CHAIN = keys_of(3, 40)
WHERE, LISTS, ANSWER = 1, 2, 3


@pytest.fixture(scope="module")
def cluster():
    with cluster_of(3, *OPTIONS, shared(**PLACED)) as running:
        yield running


def slow_lookups(agent):
    return agent.figures()["slow_lookups_total"]


def await_compiled(agent, dpu):
    """Wait until a lookup at all homes needs no Python; a busy machine may suspect members."""

    def is_compiled():
        before = slow_lookups(agent)
        return not dpu.exist(keys_of(0, 64)).any() and slow_lookups(agent) == before

    wait_until(is_compiled)


@pytest.mark.slow
def test_long_chains_are_looked_up_without_python(cluster):
    (agent, first, second), keys = cluster.agents, keys_of(1, 1500)
    with host_of(first) as one, host_of(second) as other, host_of(agent) as dpu:
        store(one, keys[:500])
        store(dpu, keys[500:520])
        store(other, keys[520:900])
        store(other, keys[901:1200])
        cluster.settle()
        exists = [*[True] * 900, False, *[True] * 299, *[False] * 300]

        def needs_no_python():
            before = slow_lookups(agent)
            assert dpu.match(keys) == 900
            assert dpu.exist(keys).tolist() == exists
            return slow_lookups(agent) == before

        wait_until(needs_no_python)
        assert retrieved(dpu, keys[:1000]) == exists[:1000]


@pytest.mark.slow
def test_a_deleted_block_ends_a_match_at_once(cluster):
    (agent, holder, _), keys = cluster.agents, keys_of(2, 600)
    with host_of(holder) as source, host_of(agent) as dpu:
        store(source, keys)
        cluster.settle()
        for end in range(599, 0, -97):
            assert source.delete(keys[end : end + 40].copy())[0] == KeyStatus.OK
            assert dpu.match(keys) == end


@contextmanager
def waiting_lookups(agent, count):
    """Begin more lookups than there are queries, and yield their loop and their tasks."""

    async def begin(undo):
        config = DriverConfig(device_options={"link": "udp"})
        hosts = [
            await undo.enter_async_context(await host_driver.connect(agent.control, config=config))
            for _ in range(count // 16)
        ]
        tasks = [asyncio.ensure_future(dpu.match(CHAIN)) for dpu in hosts for _ in range(16)]
        while slow_lookups(agent) == before:  # all queries are taken
            await asyncio.sleep(0.01)
        return tasks

    before, undo = slow_lookups(agent), AsyncExitStack()
    with closing(asyncio.new_event_loop()) as loop:
        try:
            yield loop, loop.run_until_complete(begin(undo))
        finally:
            loop.run_until_complete(undo.aclose())


@pytest.mark.slow
@pytest.mark.parametrize("hosts_wait", [True, False])
def test_a_frozen_home_costs_no_answer_and_no_query(cluster, hosts_wait):
    agent, holder, home = cluster.agents
    with host_of(holder) as source:
        store(source, CHAIN[:30])
    cluster.settle()
    with host_of(agent) as dpu, ExitStack() as thaw:
        await_compiled(agent, dpu)
        thaw.enter_context(frozen(home.process.pid))
        with waiting_lookups(agent, QUERIES + 16) as (loop, tasks):
            if hosts_wait:
                thaw.close()
                assert set(loop.run_until_complete(asyncio.gather(*tasks))) == {30}
            for task in tasks:
                task.cancel()
        thaw.close()
        cluster.settle()
        await_compiled(agent, dpu)


def ask(agent, secrets, epoch, words, spoil=lambda sealed: sealed):
    """Send a question that ``cryptography`` has sealed, and return the socket."""
    head, nonce = struct.pack("<BI", 0x81, epoch), bytes(range(12))
    sealed = (
        head + nonce + AESGCM(secrets[epoch]).encrypt(nonce, np.array(words, "<u8").tobytes(), head)
    )
    asker = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    asker.settimeout(60)
    asker.sendto(spoil(sealed), parse_endpoint(agent.address))
    return closing(asker)


def boot_of(agent):
    members = ClusterClient(agent.control).view().members
    return next(each.boot for each in members if each.address == agent.address)


def test_answers_are_sealed_and_bad_datagrams_are_refused(cluster):
    holder, keys, secrets = cluster.agents[1], keys_of(4, 2), read_keys(cluster.key_file)
    with host_of(holder) as source:
        store(source, keys[:1])
    cluster.settle()
    boot, refused = boot_of(holder), holder.figures()["refused_messages_total"]
    question = [7 << 8 | LISTS, 99, boot, 1234, 0, *fingerprints_of(keys)]
    spoilers = [
        lambda sealed: sealed[:-1] + bytes([sealed[-1] ^ 1]),
        lambda sealed: sealed[:1] + b"\x09" + sealed[2:],
        lambda sealed: b"\x82" + sealed[1:],
        lambda sealed: sealed[:20],
        lambda sealed: sealed + bytes(3000),
    ]
    for spoil in spoilers:
        with ask(holder, secrets, 1, question, spoil):
            pass
    for odd in [WHERE, 99, boot + 1, 1, 0, 5], [1 << 40 | ANSWER, 99, boot, 1, 0, 5], [WHERE]:
        with ask(holder, secrets, 1, odd):
            pass
    with ask(holder, secrets, 1, question) as asker:
        sealed = asker.recv(2000)
    plain = AESGCM(secrets[1]).decrypt(sealed[5:17], sealed[17:], sealed[:5])
    assert np.frombuffer(plain, "<u8").tolist() == [7 << 8 | ANSWER, boot, 99, 1234, 0, boot, 0]
    assert holder.figures()["refused_messages_total"] == refused + len(spoilers)


@pytest.mark.slow
def test_lookups_follow_keys_tenants_a_join_and_a_death():
    options = *OPTIONS, shared(mirror_members=0, answer_timeout_ms=600)
    namespace, keys = Namespace(name="team-a/vllm Qwen/Qwen3-8B rank 0"), keys_of(5, 600)
    with cluster_of(3, *options) as cluster:
        agent, holder, home = cluster.agents
        with (
            host_of(holder, namespace=namespace) as source,
            host_of(agent, namespace=namespace) as dpu,
        ):
            store(source, keys[:500])
            cluster.settle()

            add_key(cluster.key_file)
            cluster.wait_for(lambda rows: all(each["keys"] == 2 for each in rows))
            lines = cluster.key_file.read_text().splitlines(keepends=True)
            (new := cluster.key_file.with_suffix(".new")).write_text(lines[-1])
            new.chmod(0o600)
            new.replace(cluster.key_file)
            cluster.wait_for(lambda rows: all(each["key_epoch"] == 2 for each in rows))
            await_compiled(agent, dpu)

            def is_exact_until_settled():
                assert dpu.match(keys) == 500
                return not any(each.figures()["filling_directory"] for each in cluster.running())

            cluster.add()
            wait_until(is_exact_until_settled)
            home.kill()
            wait_until(lambda: dpu.match(keys) != 500 or agent.figures()["dead_members"])
            wait_until(is_exact_until_settled)
            await_compiled(agent, dpu)
            assert dpu.match(keys) == 500
