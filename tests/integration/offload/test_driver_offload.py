"""Offload jobs and pipelines through both clients, against real agents."""

from __future__ import annotations

import asyncio
import hashlib
import random
import threading
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

import host_driver
from host_driver import DriverConfig, KeyStatus, Namespace, SyncDpu
from host_driver.control import ControlClient
from host_driver.offload import fallback
from host_driver.offload.capabilities import OffloadCapabilities
from kvlane.codecs.run import run_steps
from kvlane.errors import AuthenticationError, ConfigError, SessionError, VersionMismatchError
from tests.soak.offload import agent_on, cancel_and_close, connect, kill_agent, kill_host
from tests.support.driver.driver_calls import chain, frozen, payload
from tests.support.offload.offload_jobs import compare_jobs
from tests.support.waiting import PATIENCE_S, until

KEY = bytes(range(32))
Agents = dict[str, tuple[str, str]]
CASES = {"emulator": "pcie", "bluefield-2": "pcie", "bluefield-3": "udp"}


@pytest.fixture(scope="module")
def agents() -> Iterator[Agents]:
    with ExitStack() as stack:
        yield {
            profile: (stack.enter_context(agent_on(link, profile)).control, link)
            for profile, link in CASES.items()
        }


def opened(agent: tuple[str, str], namespace: Namespace | None = None, **settings: Any) -> SyncDpu:
    config = DriverConfig(device_options={"link": agent[1]}, **settings)
    return host_driver.connect_sync(agent[0], namespace=namespace, config=config)


@pytest.fixture(params=CASES)
def dpu(agents: Agents, request: pytest.FixtureRequest) -> Iterator[SyncDpu]:
    with opened(agents[request.param], staging_bytes=1 << 20) as connection:
        yield connection


@pytest.mark.slow
@pytest.mark.parametrize("profile", CASES)
async def test_random_jobs_match_the_libraries(agents: Agents, profile: str) -> None:
    async with await connect(*agents[profile]) as dpu:
        assert dpu.capabilities().profile == profile
        await compare_jobs(dpu, 160, random.Random(3))


def test_each_call_has_its_inverse(dpu: SyncDpu) -> None:
    data = np.tile(np.array([127, -3, 0, 64], np.float16), (2, 64))
    small = dpu.quantise(data, dtype="float16").outputs
    for result in (
        dpu.decrypt(dpu.encrypt(data, key=KEY[:16]).outputs, key=KEY[:16]),
        dpu.decompress(dpu.compress(data).outputs, np.zeros_like(data)),
        dpu.dequantise(small),
    ):
        assert b"".join(map(bytes, result.outputs)) == data.tobytes()
    assert bytes(dpu.checksum([b""], algorithm="sha256").outputs[0]) == hashlib.sha256().digest()
    assert dpu.checksum([]).outputs == []


@pytest.mark.slow
@pytest.mark.parametrize("first", [250, 2**96 - 300])
def test_nonces_advance_across_capsules_and_host_buffers(dpu: SyncDpu, first: int) -> None:
    sources = [bytes(600_000 if i in (3, 700) else i % 9) for i in range(1100)]
    result = dpu.encrypt(sources, key=KEY, nonce=first.to_bytes(12, "big"), aad=bytes(1024))
    for i, output in enumerate(result.outputs):
        nonce = ((first + i) % 2**96).to_bytes(12, "big")
        assert bytes(output) == nonce + AESGCM(KEY).encrypt(nonce, sources[i], bytes(1024))
    on_host = 2 if dpu.capabilities().find("aes-256-gcm") else 1100
    assert result.on_host.sum() == dpu.counters()["offload_host_buffers"] == on_host
    assert dpu.counters()["offload_agent_buffers"] == 1100 - on_host


def test_registered_memory_needs_no_staging_and_works_in_place(dpu: SyncDpu) -> None:
    rows, data = dpu.alloc(4 << 20).reshape(2, -1), payload(2, (2 << 20) - 28)
    rows[:, :-28] = data
    result = dpu.encrypt(rows[:, :-28], rows, key=KEY)
    assert result.on_host.any() == (dpu.capabilities().find("aes-256-gcm") is None)
    assert np.array_equal(dpu.decrypt(rows, rows, key=KEY).outputs, data)


def test_more_capsules_than_are_in_flight(dpu: SyncDpu) -> None:
    rows = dpu.alloc(2600 * 32).reshape(-1, 32)
    assert dpu.checksum(rows, rows, algorithm="sha256").ok.all()
    assert rows.tobytes() == hashlib.sha256(bytes(32)).digest() * 2600


@pytest.mark.hard
@pytest.mark.slow
@pytest.mark.parametrize("is_registered", [True, False])
def test_a_wrong_tag_is_wiped_and_not_retried(dpu: SyncDpu, is_registered: bool) -> None:
    sealed = dpu.encrypt(data := payload(3, 100), key=KEY)
    sealed.outputs[1][50] ^= 1
    into = (dpu.alloc(300) if is_registered else np.empty(300, np.uint8)).reshape(3, 100)
    into.fill(7)
    with pytest.raises(AuthenticationError, match=r"sources\[1\]") as raised:
        dpu.decrypt(sealed.outputs, into, key=KEY)
    data[1] = 0
    assert np.array_equal(into, data)
    assert list(raised.value.results.statuses) == [0, KeyStatus.BAD_TAG, 0]
    assert np.array_equal(raised.value.results.on_host, sealed.on_host)
    assert dpu.counters()["offload_bad_tags"] == 1


def test_other_failures_are_statuses(dpu: SyncDpu) -> None:
    good = dpu.compress([bytes(100)], algorithm="lz4").outputs[0]
    into = [bytearray(size) for size in (100, 99, 100)]
    result = dpu.decompress([good, good, b"x" * 40], into, algorithm="lz4")
    assert list(result.statuses) == [0, KeyStatus.BAD_LENGTH, KeyStatus.BAD_DATA]
    assert list(result.lengths) == [100, 0, 0]
    assert "larger buffer" in repr(result)
    assert list(dpu.quantise([b"odd"]).statuses) == [KeyStatus.BAD_DATA]


def test_the_host_takes_inputs_and_outputs_beyond_the_limit(agents: Agents) -> None:
    with opened(agents["bluefield-3"]) as dpu:
        sources = [bytes((2 << 20) + more) for more in (-28, 0, 1)]
        result = dpu.encrypt(sources, key=KEY)
        assert list(result.on_host) == [False, True, True]
        assert list(map(bytes, dpu.decrypt(result.outputs, key=KEY).outputs)) == sources


def test_bad_arguments_are_named(dpu: Any) -> None:
    calls: dict[str, Callable[[], object]] = {
        "no Step": lambda: dpu.offload("zstd", [b"a"]),
        "0 steps": lambda: dpu.offload([], [b"a"]),
        "equally many": lambda: dpu.compress([b"a"], []),
        "read-only": lambda: dpu.compress([b"a"], [b"b"]),
        "depends on the data": lambda: dpu.decompress([b"a"]),
        "16 or 32": lambda: dpu.encrypt([b"a"], key=b"short"),
        "cannot compress": lambda: dpu.compress([b"a"], algorithm="int8"),
        "unknown pipeline step": lambda: DriverConfig(pipeline="zip"),
    }
    for text, call in calls.items():
        with pytest.raises(ConfigError, match=text):
            call()


def test_an_agent_without_the_features(agents: Agents, monkeypatch: pytest.MonkeyPatch) -> None:
    ask = ControlClient.get_capabilities
    nothing: dict[str, Any] = {"features": frozenset(), "offload": OffloadCapabilities()}
    monkeypatch.setattr(ControlClient, "get_capabilities", lambda c: replace(ask(c), **nothing))
    with pytest.raises(VersionMismatchError, match="no pipelines"):
        opened(agents["emulator"], pipeline="zstd")
    with opened(agents["emulator"]) as dpu:
        before = dict(dpu.stats().commands)
        result = dpu.compress([b"abc", b""])
        assert (result.ok & result.on_host).all()
        assert dict(dpu.stats().commands) == before


@pytest.mark.slow
def test_only_a_lossy_pipeline_changes_the_root_key(agents: Agents) -> None:
    roots = []
    for pipeline in ("", "zstd", "int8", "int8,lz4", "int4"):
        namespace = Namespace(name="roots", kv_dtype="bfloat16")
        with opened(agents["emulator"], namespace, pipeline=pipeline.upper()) as dpu:
            assert dpu.pipeline == pipeline
            roots.append(dpu.root_key)
    assert [roots.index(root) for root in roots] == [0, 0, 2, 2, 4]


def test_blocks_beyond_a_slot_need_a_pipeline(agents: Agents) -> None:
    with closing(ControlClient(agents["emulator"][0])) as control:
        nbytes = 2 * control.get_capabilities().max_block_bytes
    namespace = Namespace(name="large", kv_dtype="bfloat16", block_bytes=nbytes)
    with pytest.raises(SessionError, match="block_bytes"):
        opened(agents["emulator"], namespace)
    with opened(agents["emulator"], namespace, pipeline="int4") as dpu:
        assert dpu.store(chain(dpu, 1), [bytes(nbytes)]).ok.all()
        assert dpu.retrieve(chain(dpu, 1), into := np.ones((1, nbytes), np.uint8)).ok.all()
        assert not into.any()


@pytest.mark.slow
@pytest.mark.parametrize("profile", CASES)
async def test_cancel_and_close_end_all_writes(agents: Agents, profile: str) -> None:
    await cancel_and_close(*agents[profile], random.Random(1))


@pytest.mark.slow
@pytest.mark.parametrize("closes", [True, False])
async def test_the_host_finishes_only_the_begun_buffer(
    agents: Agents, monkeypatch: pytest.MonkeyPatch, closes: bool
) -> None:
    begun, go_on = threading.Event(), threading.Event()

    def held(*arguments: Any) -> int:
        begun.set()
        assert go_on.wait(PATIENCE_S)
        return run_steps(*arguments)

    monkeypatch.setattr(fallback, "run_steps", held)
    async with await connect(*agents["bluefield-2"]) as dpu:
        into = np.zeros((2, 200), np.uint8)
        call = asyncio.create_task(dpu.compress([b"a", b"b"], into))
        await until(begun.is_set)
        ending: asyncio.Task[Any] = asyncio.create_task(dpu.close()) if closes else call
        if not closes:
            call.cancel()
        done, _ = await asyncio.wait([ending], timeout=0.3)
        go_on.set()
        assert not done
        with pytest.raises(SessionError if closes else asyncio.CancelledError):
            await call
    assert into.any(axis=1).tolist() == [True, False]


@pytest.mark.slow
async def test_a_modelled_device_under_cancels_and_kills(tmp_path: Path) -> None:
    profile, rng = tmp_path / "slow.yaml", random.Random(2)
    profile.write_text("name: slow\ngb_per_s: {aes-256-gcm: {forward: 0.2}}\n")
    with agent_on("pcie", str(profile), "--set=offload.model_rates=true") as agent:
        with opened((agent.control, "pcie")) as dpu:
            (offered,) = dpu.capabilities().operations
        assert (offered.bytes_per_second, offered.key_bytes, offered.tag_bytes) == (2e8, 32, 16)
        await cancel_and_close(agent.control, "pcie", rng)
        await kill_host(agent.control, "pcie", rng)
        await kill_agent(agent, "pcie", rng)


@pytest.mark.slow
async def test_a_cancelled_call_that_waits_for_staging_is_never_sent() -> None:
    with agent_on("pcie") as agent:
        async with await connect(agent.control, "pcie", staging_bytes=4096) as dpu:
            into, digest = (
                np.zeros((3, 1, 32), np.uint8),
                host_driver.Step("sha256", digest_only=True),
            )
            with frozen(agent.process.pid):
                calls = [
                    asyncio.create_task(dpu.offload(digest, [bytes(3000)], row)) for row in into
                ]
                await until(lambda: dpu._switch.session.poller.open_operations == len(calls))
                calls[1].cancel()
                await asyncio.sleep(0)  # the call learns of it
            _, pending = await asyncio.wait(calls, timeout=20)
            assert not pending
            assert into.any(axis=(1, 2)).tolist() == [True, False, True]
            assert sum((await dpu.stats()).commands.values()) == 2
