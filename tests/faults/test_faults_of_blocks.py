"""Half-written, evicted and replaced blocks that were served, and room that never came back.

The agent's own server, moved by hand: transfers can be held in the middle, which no process allows.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from pathlib import Path

import numpy as np
import pytest

import host_driver
from host_driver import Dpu, DriverConfig, Namespace
from kvlane.capsule import CommandFlags, KeyStatus, Opcode
from kvlane.transport.verbs.enums import WrOpcode
from tests.support.agent.capsule_host import CapsuleHost, ServerRig, key_array
from tests.support.agent_process import AgentProcess
from tests.support.driver.driver_calls import chain
from tests.support.storage.store_invariants import check_invariants

OK, NO_SPACE, NOT_FOUND = KeyStatus.OK, KeyStatus.NO_SPACE, KeyStatus.NOT_FOUND


def store(rig: ServerRig, host: CapsuleHost, keys: Sequence[int], seed: int = 0) -> list[int]:
    """Store blocks of the buffers from 0 on; the status of each."""
    host.fill(range(len(keys)), seed)
    response = rig.ask(host, Opcode.STORE, key_array(*keys), host.descriptors(*range(len(keys))))
    statuses: list[int] = response.results["status"].tolist()
    return statuses


def fail_to_store(rig: ServerRig, writer: CapsuleHost, how: str) -> None:
    """Key 1 is on its way, and does not arrive."""
    writer.fill([0], seed=1)
    described = writer.descriptors(0)
    if how == "its bytes change":
        described["checksum"] = 0x0BADC0DE
        refused = rig.ask(writer, Opcode.STORE, key_array(1), described, CommandFlags.CHECKSUM)
        assert refused.results["status"].tolist() == [KeyStatus.CHECKSUM_MISMATCH]
        return
    rig.fabric.hold(WrOpcode.RDMA_READ)
    writer.send(Opcode.STORE, key_array(1), described)
    rig.run()
    assert rig.store.stats().writing == 1
    rig.fabric.kill(writer.device)  # type: ignore[arg-type]
    rig.fabric.release()
    rig.run()


@pytest.mark.slow
@pytest.mark.parametrize("how", ["its writer dies", "its bytes change"])
def test_a_store_that_failed_is_not_visible(how: str) -> None:
    """LMCache#4991: a block stayed in the index though its store had failed, and was served."""
    rig = ServerRig(hosts=2)
    writer, other = rig.hosts
    fail_to_store(rig, writer, how)
    assert rig.ask(other, Opcode.MATCH, key_array(1)).result == 0
    assert store(rig, other, [1], seed=2) == [OK]
    rig.ask(other, Opcode.RETRIEVE, key_array(1), other.descriptors(5))
    assert np.array_equal(other.block(5), other.block(0))


@pytest.mark.parametrize("count", [1, 3], ids=["one block", "a batch"])
def test_a_slow_read_keeps_its_blocks_from_eviction(count: int) -> None:
    """Mooncake#850, #778, #4239, #3076: a slow read returned what had come in a block's place."""
    rig = ServerRig(hosts=2, capacity_blocks=4)
    reader, writer = rig.hosts
    assert store(rig, reader, range(4)) == [OK] * 4
    rig.fabric.hold(WrOpcode.RDMA_WRITE)
    into = range(10, 10 + count)
    reader.send(Opcode.RETRIEVE, key_array(*range(count)), reader.descriptors(*into))
    rig.run()
    statuses = store(rig, writer, range(100, 104), seed=9)
    assert statuses == [OK] * (4 - count) + [NO_SPACE] * count
    rig.fabric.release()
    rig.run()
    (response,) = reader.responses()
    assert response.results["status"].tolist() == [OK] * count
    for index in range(count):
        assert np.array_equal(reader.block(10 + index), reader.block(index))


def test_asking_whether_blocks_exist_keeps_none() -> None:
    """Mooncake#2187: each question renewed a lease, until a full store could evict nothing."""
    capacity = 8
    rig = ServerRig(capacity_blocks=capacity)
    (host,) = rig.hosts
    assert store(rig, host, range(capacity)) == [OK] * capacity
    for _ in range(3):
        for opcode in (Opcode.EXIST, Opcode.MATCH):
            assert rig.ask(host, opcode, key_array(*range(capacity))).result == capacity
    assert rig.store.stats().pinned == 0
    assert store(rig, host, range(100, 100 + capacity)) == [OK] * capacity


def test_a_reader_that_dies_gives_its_pins_back() -> None:
    """LMCache#1034, #987, #3381, #2785, #4133: locks of lookups stayed, or were released twice."""
    rig = ServerRig(hosts=2, capacity_blocks=4)
    reader, other = rig.hosts
    store(rig, reader, range(4))
    rig.fabric.hold(WrOpcode.RDMA_WRITE)
    for host in (reader, other):
        host.send(Opcode.RETRIEVE, key_array(0, 1), host.descriptors(10, 11))
    rig.run()
    rig.server.close(reader.session)
    rig.server.close(reader.session)
    check_invariants(rig.store)
    assert rig.store.stats().pinned == 2, "the other still reads them"
    rig.fabric.release()
    rig.run()
    assert rig.store.stats().pinned == 0
    assert len(other.responses()) == 1
    assert store(rig, other, range(100, 104)) == [OK] * 4


def test_a_slot_that_was_used_again_answers_for_its_new_block_only() -> None:
    """vllm#52234: a reference from before led to the answer of another prompt."""
    rig = ServerRig(capacity_blocks=1)
    (host,) = rig.hosts
    store(rig, host, [1], seed=1)
    assert rig.ask(host, Opcode.MATCH, key_array(1)).result == 1
    store(rig, host, [2], seed=2)
    host.fill([10], seed=3)
    untouched = host.block(10).copy()
    late = rig.ask(host, Opcode.RETRIEVE, key_array(1), host.descriptors(10))
    assert late.results["status"].tolist() == [NOT_FOUND]
    assert np.array_equal(host.block(10), untouched)
    assert rig.ask(host, Opcode.RETRIEVE, key_array(2), host.descriptors(10)).result == 1
    assert np.array_equal(host.block(10), host.block(0))


def test_a_refused_block_is_told_counted_and_taken_later() -> None:
    """sglang#12092, Mooncake#3331, #915: pages were written and never read, or refused for good."""
    rig = ServerRig(hosts=2, capacity_blocks=4)
    reader, writer = rig.hosts
    store(rig, reader, range(4))
    rig.fabric.hold(WrOpcode.RDMA_WRITE)
    reader.send(Opcode.RETRIEVE, key_array(0, 1), reader.descriptors(10, 11))
    rig.run()
    assert store(rig, writer, range(100, 104)) == [OK, OK, NO_SPACE, NO_SPACE]
    rig.fabric.release()
    rig.run()
    assert store(rig, writer, range(100, 104)) == [KeyStatus.EXISTS] * 2 + [OK] * 2
    assert rig.ask(writer, Opcode.RETRIEVE, key_array(102, 7), writer.descriptors(8, 9)).result == 1
    counted = rig.store.stats()
    assert (counted.stored, counted.already_stored, counted.refused) == (8, 2, 2)
    assert (counted.hits, counted.misses) == (3, 1)


# Readers beside writers, which takes real ends and files

FILE_BLOCK = 32 << 10
VALUES = {1, 2}
"""The values that fill each writer's blocks."""


def agent_over(folder: Path) -> AgentProcess:
    return AgentProcess(
        "--link=pcie",
        f"--capacity={64 * FILE_BLOCK}",
        f"--block-bytes={FILE_BLOCK}",
        f"--nvme={folder}",
        "--nvme-capacity=32MiB",
        "--nvme-segment=2MiB",
        "--set=nvme.write_out_ms=60000",
    )


async def connect(agent: AgentProcess) -> Dpu:
    config = DriverConfig(staging_bytes=4 << 20, device_options={"link": "pcie"})
    return await host_driver.connect(
        agent.control, namespace=Namespace(name="beside"), config=config
    )


async def read_whole(dpu: Dpu, keys: list[bytes]) -> list[int]:
    """The value of each block, 0 where there is none; each must be of one writer throughout."""
    into = np.zeros((len(keys), FILE_BLOCK), np.uint8)
    ok = (await dpu.retrieve(keys, into)).ok
    values = np.where(ok, into[:, 0], 0)
    assert (into[ok] == values[ok, None]).all()
    assert set(values[ok].tolist()) <= VALUES
    listed: list[int] = values.tolist()
    return listed


@pytest.mark.slow
async def test_who_reads_beside_writers_has_whole_blocks_or_none(tmp_path: Path) -> None:
    """LMCache#4385, #207, #2517: another's text came from files; of two equal stores one failed."""
    with agent_over(tmp_path) as agent:
        hosts = [await connect(agent) for _ in range(3)]
        keys = chain(hosts[0], 40)

        async def write(dpu: Dpu, value: int) -> None:
            block = np.full(FILE_BLOCK, value, np.uint8)
            results = await asyncio.gather(*(dpu.store([key], [block]) for key in keys))
            assert all(result.ok.all() for result in results)

        writers = [asyncio.ensure_future(write(hosts[value], value)) for value in VALUES]
        while not all(values := await read_whole(hosts[0], keys)):
            pass
        await asyncio.gather(*writers)
        for host in hosts:
            await host.close()
        assert agent.end()[0] == 0
    with agent_over(tmp_path) as agent:
        async with await connect(agent) as dpu:
            assert await read_whole(dpu, keys) == values
