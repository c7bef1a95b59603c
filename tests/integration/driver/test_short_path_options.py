"""Parts and checksums take the short path, blocking and awaited, and leave no trace in its jobs."""

import asyncio
import inspect
from unittest.mock import patch

import numpy as np
import pytest

import host_driver
from host_driver import DriverConfig, KeyStatus, Namespace
from host_driver.connection.session import Session
from host_driver.emulated import EmulatedOptions
from host_driver.regions.block_kernels import crc_blocks
from kvlane.errors import ConfigError
from tests.support.driver.driver_calls import BLOCK, chain, payload, start_agent

pytestmark = pytest.mark.slow
OK, MISMATCH, MISSING = KeyStatus.OK, KeyStatus.CHECKSUM_MISMATCH, KeyStatus.NOT_FOUND


@pytest.fixture(scope="module")
def agent():
    started = start_agent(EmulatedOptions(capacity=32 << 20, block_bytes=BLOCK, link="pcie"))
    yield started
    started.close()


async def ended(result):
    return await result if inspect.isawaitable(result) else result


@pytest.fixture(params=["connect", "connect_sync"])
def run(request, agent):
    """Run a scenario on a connection that verifies checksums."""

    async def connected(scenario):
        dpu = await ended(
            getattr(host_driver, request.param)(
                agent.control,
                namespace=Namespace(name=request.node.name, block_bytes=BLOCK),
                config=DriverConfig(device_options={"link": "pcie"}, verify_checksums=True),
            )
        )
        try:
            await scenario(dpu)
        finally:
            await ended(dpu.close())

    return lambda scenario: asyncio.run(connected(scenario))


def no_general_path():
    return patch.object(Session, "_transfer", side_effect=AssertionError("the general path"))


def wrong_second_sum(module):
    def sums(addrs, lengths, out):
        crc_blocks(addrs, lengths, out)
        out[1] ^= 1

    return patch(f"host_driver.{module}.crc_blocks", sums)


def test_a_part_takes_the_short_path_and_the_next_call_is_whole(run):
    async def scenario(dpu):
        keys, blocks = chain(dpu, 2), payload(2)
        with no_general_path():
            assert (await ended(dpu.store(keys, blocks))).ok.all()
            for offset in (0, 7, BLOCK - 100):
                parts, whole = np.zeros((2, 100), np.uint8), np.zeros_like(blocks)
                assert (await ended(dpu.retrieve(keys, parts, offset=offset))).ok.all()
                assert (parts == blocks[:, offset : offset + 100]).all()
                assert (await ended(dpu.retrieve(keys, whole))).ok.all()
                assert (whole == blocks).all()
            beyond = await ended(dpu.retrieve(keys, parts, offset=BLOCK - 99))
            assert beyond.statuses.tolist() == [KeyStatus.BAD_LENGTH] * 2
            assert await ended(dpu.match(keys)) == 2
        for offset in (None, -1, 1 << 32, 1.0):
            with pytest.raises(ConfigError):
                await ended(dpu.retrieve(keys, parts, offset=offset))

    run(scenario)


def test_the_short_path_reports_a_wrong_checksum_in_both_directions(run):
    async def scenario(dpu):
        keys, blocks = chain(dpu, 3), payload(3)
        into = np.zeros_like(blocks)
        with no_general_path():
            with wrong_second_sum("command_queue.single_job"):
                stored = await ended(dpu.store(keys[:2], blocks[:2]))
            assert stored.statuses.tolist() == [OK, MISMATCH]
            assert (await ended(dpu.store(keys[1:2], blocks[1:2]))).ok.all()
            with wrong_second_sum("regions.block_kernels"):
                got = await ended(dpu.retrieve(keys, into))
            assert got.statuses.tolist() == [OK, MISMATCH, MISSING]
            assert (await ended(dpu.exist(keys))).tolist() == [True, True, False]
            assert (await ended(dpu.retrieve(keys, into))).statuses.tolist() == [OK, OK, MISSING]
        assert (into[:2] == blocks[:2]).all()

    run(scenario)
