"""A long awaited offload call writes nothing after it has ended, however it ends."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import suppress
from typing import Any

import numpy as np
import pytest
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from host_driver import Dpu, KeyStatus, Step
from kvlane.errors import AuthenticationError, ConfigError, KvlaneError
from tests.soak.offload import agent_on, connect
from tests.support.agent_process import AgentProcess
from tests.support.driver.driver_calls import frozen, payload
from tests.support.offload.pipelines import KEY
from tests.support.waiting import until, wait_until

NBYTES = 1 << 20
Linked = tuple[AgentProcess, str]


@pytest.fixture(scope="module", params=["pcie", "udp"])
def agent(request: pytest.FixtureRequest) -> Iterator[Linked]:
    with agent_on(request.param) as running:
        yield running, request.param


@pytest.fixture
async def dpu(agent: Linked) -> AsyncIterator[Dpu]:
    async with await connect(agent[0].control, agent[1]) as connection:
        yield connection


async def registered(dpu: Dpu) -> tuple[np.ndarray, np.ndarray]:
    """Two sources and their targets, in a region that the agent knows, on an idle connection."""
    sources, targets = dpu.alloc(4 * (NBYTES + 28)).reshape(2, 2, -1)
    assert (await dpu.checksum(sources[:, :1], targets)).ok.all()
    wait_until(lambda: not dpu._switch.session.poller.is_busy)
    sources[:, :NBYTES], targets[:] = payload(2, NBYTES), 0
    return sources[:, :NBYTES], targets


async def begin_encrypting(dpu: Dpu, sources: np.ndarray, targets: np.ndarray) -> asyncio.Task[Any]:
    """Return the call when it is on its way to a frozen agent."""
    poller = dpu._switch.session.poller
    call = asyncio.create_task(dpu.encrypt(sources, targets, key=KEY))
    await until(lambda: poller.is_busy and not poller._inbox)
    return call


def require_sealed(sources: np.ndarray, targets: np.ndarray, key: bytes = KEY) -> None:
    for source, target in zip(sources, targets, strict=True):
        assert AESGCM(key).decrypt(target[:12].data, target[12:].data, b"") == source.tobytes()


@pytest.mark.slow
@pytest.mark.parametrize("form", [np.asarray, list], ids=["array", "list"])
async def test_the_call_gives_its_result(dpu: Dpu, form: type) -> None:
    sources, targets = await registered(dpu)
    result = await dpu.encrypt(form(sources), form(targets), key=KEY)
    require_sealed(sources, result.outputs)
    assert dpu.counters()["offload_agent_buffers"] == 4


@pytest.mark.slow
async def test_each_call_uses_its_own_key_and_direction(dpu: Dpu) -> None:
    sources, targets = await registered(dpu)
    for key in (KEY, KEY[::-1], KEY[:16], KEY):
        await dpu.encrypt(sources, targets, key=key)
        require_sealed(sources, targets, key)
    assert (await dpu.decrypt(targets, sources, key=KEY)).lengths.tolist() == [NBYTES] * 2
    with pytest.raises(AuthenticationError):
        await dpu.decrypt(targets, sources, key=KEY, aad=b"other")
    assert not sources.any()


async def test_the_host_finishes_what_the_agent_leaves(dpu: Dpu) -> None:
    sources, targets = await registered(dpu)
    result = await dpu.offload([Step("lz4"), Step("crc32c")], sources, targets[:, :4])
    assert result.statuses.tolist() == [KeyStatus.BAD_LENGTH] * 2
    assert result.on_host.all()


async def test_unregistered_memory_is_staged(dpu: Dpu) -> None:
    sources, targets = (each.copy() for each in await registered(dpu))
    steps = [Step("aes-256-gcm", key=KEY), Step("crc32c"), Step("crc32c", undo=True)]
    assert not (await dpu.offload(steps, sources, targets)).on_host.any()
    require_sealed(sources, targets)


async def test_a_thread_encrypts_unregistered_memory(dpu: Dpu) -> None:
    sources, targets = (each.copy() for each in await registered(dpu))
    assert (await dpu.encrypt(sources, targets, key=KEY)).on_host.all()
    require_sealed(sources, targets)


@pytest.mark.slow
async def test_a_cancelled_call_ends_after_its_last_write(agent: Linked, dpu: Dpu) -> None:
    sources, targets = await registered(dpu)
    with frozen(agent[0].process.pid):
        call = await begin_encrypting(dpu, sources, targets)
        for _ in range(3):
            call.cancel()
            await asyncio.wait([call], timeout=0.02)
        assert not call.done()
    with pytest.raises(asyncio.CancelledError):
        await call
    require_sealed(sources, targets)


@pytest.mark.slow
async def test_other_calls_go_on_beside_it(dpu: Dpu) -> None:
    buffers = [await registered(dpu) for _ in range(3)]

    async def encrypt(sources: np.ndarray, targets: np.ndarray) -> None:
        for _ in range(20):
            await dpu.encrypt(sources, targets, key=KEY)
            require_sealed(sources, targets)

    async def match_deeply() -> None:
        for _ in range(30):
            assert not any(await asyncio.gather(*(dpu.match([bytes(32)]) for _ in range(12))))
            await asyncio.sleep(0.001)

    await asyncio.gather(*(encrypt(*each) for each in buffers), match_deeply())


async def test_closing_ends_the_call(agent: Linked, dpu: Dpu) -> None:
    sources, targets = await registered(dpu)
    with frozen(agent[0].process.pid):
        call = await begin_encrypting(dpu, sources, targets)
        await asyncio.to_thread(dpu._switch.session.close, tell_agent=False)
        with pytest.raises(KvlaneError):
            await call


@pytest.mark.slow
@pytest.mark.parametrize("is_announced", [True, False], ids=["known region", "new region"])
async def test_a_call_that_has_begun_writes_nothing_after_free(
    dpu: Dpu, is_announced: bool
) -> None:
    sources, _ = await registered(dpu)
    targets = (memory := dpu.alloc(2 * (NBYTES + 28))).reshape(2, -1)
    if is_announced:
        await dpu.checksum(sources[:, :1], targets)
        wait_until(lambda: not dpu._switch.session.poller.is_busy)
    call = asyncio.create_task(dpu.encrypt(sources, targets, key=KEY))
    await asyncio.sleep(0)
    await dpu.free(memory)
    memory[:] = 0
    with suppress(ConfigError):  # a new region may be freed before it is announced
        await call
    assert not memory.any()


@pytest.mark.slow
async def test_several_loops_share_a_client(dpu: Dpu) -> None:
    async def work() -> None:
        for _ in range(30):
            assert not any(await asyncio.gather(*(dpu.match([bytes(32)]) for _ in range(12))))

    await asyncio.gather(work(), *(asyncio.to_thread(asyncio.run, work()) for _ in range(2)))
