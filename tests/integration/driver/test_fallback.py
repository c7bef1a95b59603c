"""A connection with a fallback goes on through the loss of a real agent, and returns to it."""

from __future__ import annotations

import asyncio
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import host_driver
from host_driver import DriverConfig, FallbackConfig, KeyStatus
from kvlane.errors import AgentUnreachableError, ConfigError, SessionError
from tests.support.agent.secured_agent import SecuredAgent
from tests.support.agent_process import AgentProcess
from tests.support.cluster.clusters import (
    BLOCK_BYTES,
    cluster_of,
    host_of,
    keys_of,
    retrieved,
    store,
)
from tests.support.driver import driver_calls
from tests.support.ports import held_address
from tests.support.repository import run_python
from tests.support.waiting import PATIENCE_S, wait_until

SMALL = "--capacity=4MiB", f"--block-bytes={BLOCK_BYTES}"
OLD, NEW = keys_of(1, 3), keys_of(2, 3)
QUICK = {"heartbeat_ms": 20, "missed_beats": 150, "good_beats": 1}


def connect(target: str, link: str = "udp", policy: str = "pool") -> host_driver.SyncFallbackDpu:
    config = DriverConfig(
        device_options={"link": link}, staging_bytes=1 << 20, operation_timeout_ms=60_000
    )
    fallback = FallbackConfig(policy=policy, **QUICK)
    return host_driver.connect_sync_with_fallback(target, config=config, fallback=fallback)


def freeze(agent: AgentProcess) -> None:
    driver_calls.freeze(agent.process.pid)


@pytest.mark.slow
@pytest.mark.parametrize("link", ["udp", "pcie"])
def test_heartbeats_find_a_frozen_agent_and_it_gets_the_changes_later(link: str) -> None:
    with AgentProcess(*SMALL, f"--link={link}") as agent, connect(agent.control, link) as dpu:
        store(dpu, OLD)
        memory = dpu.alloc(BLOCK_BYTES)
        assert dpu.retrieve(OLD[:1], [memory]).ok.all()
        freeze(agent)
        with ThreadPoolExecutor(3) as threads:  # two of them wait for the control plane
            buffers = [[memory], [dpu.alloc(BLOCK_BYTES)], [dpu.alloc(BLOCK_BYTES)]]
            assert not any(each.ok for each in threads.map(dpu.retrieve, [OLD[:1]] * 3, buffers))
        memory[:] = 7
        store(dpu, NEW)
        assert dpu.delete(OLD[:1]) == KeyStatus.ABORTED
        assert all(retrieved(dpu, NEW))
        agent.process.send_signal(signal.SIGCONT)
        wait_until(lambda: dpu.health().uses_agent)
        assert retrieved(dpu, np.concatenate([OLD, NEW])) == [False] + 5 * [True]
        assert (dpu.health().handed_blocks, dpu.health().pool_blocks) == (3, 0)
        assert (memory == 7).all(), "the resumed agent has written late"
        assert dpu.retrieve(NEW[:1], [memory]).ok.all()
        dpu.free(memory)


def answers(dpu: Any, keys: np.ndarray) -> list[Any]:
    found = [dpu.store(keys[:2], [b"abcdef", b"gh"]).statuses, dpu.store(keys[:1], [b"z"]).statuses]
    found += [dpu.match(keys), dpu.exist(keys), dpu.match_each([keys, keys[::-1], []])]
    for nbytes, offset in (8, None), (3, None), (2, 0), (2, 4), (3, 4):
        result = dpu.retrieve(keys, into := np.zeros((3, nbytes), np.uint8), offset=offset)
        found += [result.statuses, result.lengths, result.checksums[result.ok], into]
    found.append(dpu.compress([bytes(999)]).outputs[0])
    with pytest.raises(ConfigError, match="3 keys, but blocks has 1"):
        dpu.store(keys, [b"x"])
    return [np.asarray(each).tolist() for each in found]


def test_the_pool_answers_as_an_agent_does_which_may_start_late(address: str) -> None:
    with connect(address) as dpu:
        from_pool = answers(dpu, OLD)
        with AgentProcess(*SMALL, f"--listen={address}"):
            wait_until(lambda: dpu.health().uses_agent)
            assert answers(dpu, NEW) == from_pool
            assert dpu.stats().store.blocks == 4


async def test_an_asyncio_host_moves_to_the_next_agent_and_then_to_its_pool(address: str) -> None:
    with (
        held_address() as other,
        AgentProcess(*SMALL, f"--listen={address}") as first,
        AgentProcess(*SMALL, f"--listen={other}") as second,
    ):
        opening = host_driver.connect_with_fallback(
            f"{address},{other}", fallback=FallbackConfig(**QUICK)
        )
        async with await opening as dpu:
            assert first.end()[0] == 0
            assert (await dpu.store(OLD[:1], [b"kept"])).ok.all()
            wait_until(lambda: dpu.health().uses_agent)
            assert (await dpu.stats()).boot_id == second.boot_id
            assert await dpu.match(OLD) == 1
            second.process.kill()
            second.process.wait()
            assert await dpu.match(OLD) == 0
            assert (await dpu.compress([bytes(999)])).on_host.all()


def test_bypass_misses_and_fail_raises(address: str) -> None:
    with connect(address, policy="bypass") as dpu:
        assert dpu.store(OLD[:1], [b"x"]).statuses == KeyStatus.NO_SPACE
        assert dpu.match(OLD) == 0
    with connect(address, policy="fail") as dpu, pytest.raises(AgentUnreachableError, match="away"):
        dpu.match(OLD)
    with pytest.raises(SessionError, match="closed"):
        dpu.match(OLD)


def test_memory_is_checked_without_an_agent(address: str) -> None:
    with connect(address, "pcie") as dpu:
        memory = dpu.alloc(2 << 20)
        with pytest.raises(ConfigError, match="registered already"):
            dpu.register(memory[5:])
        with pytest.raises(ConfigError, match="staging_bytes"):
            dpu.retrieve(OLD[:1], [memory])
        with pytest.raises(ConfigError, match="staging_bytes"):
            dpu.store(OLD[:1], [memory])
        dpu.free(memory)
        with pytest.raises(ConfigError, match="not registered"):
            dpu.free(memory)


@pytest.mark.slow
def test_a_handover_over_tls_ends_under_load_and_counts_refusals(
    address: str, tmp_path: Path
) -> None:
    agent, stored = SecuredAgent(tmp_path, f"--listen={address}"), []
    with host_driver.connect_sync_with_fallback(
        address,
        namespace=host_driver.Namespace(name="bob"),
        config=DriverConfig(tls_directory=tmp_path / "bob"),
        fallback=FallbackConfig(pool_bytes=20_000, **QUICK),
    ) as dpu:
        dpu.delete(OLD)  # bob may not delete
        with agent:
            while not dpu.health().uses_agent or not stored:
                if dpu.store(keys := keys_of(9 + len(stored), 1), [b"x"]).ok:
                    stored.append(keys[0])
                time.sleep(0.001)
            assert dpu.exist(np.array(stored[-20:])).all()
            assert dpu.health().refused_changes == len(OLD)


@pytest.mark.slow
async def test_giving_up_ends_the_calls_that_wait_for_the_control_plane() -> None:
    config = DriverConfig(operation_timeout_ms=200_000, control_timeout_ms=150_000)
    with AgentProcess(*SMALL) as agent:
        opening = host_driver.connect_with_fallback(
            agent.control, config=config, fallback=FallbackConfig(**QUICK)
        )
        async with await opening as dpu:
            freeze(agent)
            call = asyncio.ensure_future(dpu.retrieve(OLD[:1], [dpu.alloc(BLOCK_BYTES)]))
            ended, _ = await asyncio.wait([call], timeout=PATIENCE_S)
            agent.process.kill()
            assert ended
            assert call.result().statuses == KeyStatus.NOT_FOUND


@pytest.mark.slow
@pytest.mark.parametrize("is_probed", [True, False])
def test_a_host_passes_over_an_agent_that_takes_sessions_but_answers_no_command(
    monkeypatch, is_probed
) -> None:
    if not is_probed:  # as with an agent of an earlier release
        monkeypatch.setattr("host_driver.connection.path_finder.PROBE_OPCODES", ())
    fallback = FallbackConfig(**QUICK | {"missed_beats": 25})
    with AgentProcess(*SMALL, "--faults=drop=1") as mute, AgentProcess(*SMALL) as sound:
        target = f"{mute.control},{sound.control}"
        with host_driver.connect_sync_with_fallback(target, fallback=fallback) as dpu:
            store(dpu, NEW)
            wait_until(lambda: dpu.health().handed_blocks == (0 if is_probed else len(NEW)))
            with host_driver.connect_sync(sound.control) as direct:
                assert all(retrieved(direct, NEW))


_FORKS_IN_AN_OUTAGE = """
import socket, sys, host_driver
from host_driver import DriverConfig, errors
from tests.support.forked import in_child

def connect_anew():
    try:
        dpu.match([])
    except errors.SessionError:
        dpu.close()
    else:
        raise AssertionError("the parent's connection took a call")
    with host_driver.connect_sync(sys.argv[1]) as own:
        assert own.store([bytes(32)], [b"x"]).ok.all()

with socket.socket() as silent:
    silent.bind(("127.0.0.1", 0))
    config = DriverConfig(control_timeout_ms=20_000)
    dpu = host_driver.connect_sync_with_fallback(
        "127.0.0.1:%d" % silent.getsockname()[1], config=config
    )
    silent.listen()
    with silent.accept()[0]:  # the handshake now waits, as for a frozen agent
        status = in_child(connect_anew)
dpu.close()
sys.exit(status)
"""


@pytest.mark.slow
def test_a_child_connects_that_is_forked_while_a_handshake_waits(tmp_path: Path) -> None:
    with AgentProcess(*SMALL) as agent:
        done = run_python(["-c", _FORKS_IN_AN_OUTAGE, agent.control], cwd=tmp_path)
    assert done.returncode == 0, done.stderr
    assert "skipping fork() handlers" not in done.stderr


@pytest.mark.slow
def test_a_host_whose_member_dies_hands_its_pool_to_the_cluster() -> None:
    with cluster_of(2) as cluster:
        first, second = cluster.agents
        with connect(f"{first.control},{second.control}") as dpu, host_of(second) as other:
            first.kill()
            store(dpu, NEW)
            wait_until(lambda: dpu.health().uses_agent)
            assert all(retrieved(other, NEW))


@pytest.mark.parametrize("kind", ["Dpu", "SyncDpu"])
def test_a_fallback_connection_offers_every_call(kind: str) -> None:
    lasting = getattr(host_driver, kind.replace("Dpu", "FallbackDpu"))
    assert issubclass(lasting, getattr(host_driver, kind))


def test_a_begun_call_that_loses_its_agent_goes_to_the_pool() -> None:
    with AgentProcess(*SMALL) as agent, connect(agent.control) as dpu:
        assert dpu.begin_store(OLD[:1], [b"first"]).result().ok.all()
        assert dpu.capabilities().operations
        assert dpu.counters()["offload_host_buffers"] == 0
        freeze(agent)
        begun = dpu.begin_store(NEW[:1], [b"second"])
        agent.process.kill()
        assert begun.result().statuses == begun.result().statuses == KeyStatus.OK
        later = dpu.begin_retrieve(NEW[:1], into := np.zeros((1, 6), np.uint8))
        assert (later.ended, later.result().ok.all(), into.tobytes()) == (True, True, b"second")
        assert dpu.begin_exist(NEW).result().tolist() == [True, False, False]
        assert (dpu.capabilities().operations, dpu.draining, dpu.agent_metrics) == ((), False, "")
        dpu.rouse()
        with pytest.raises(AgentUnreachableError, match="away"):
            dpu.counters()
