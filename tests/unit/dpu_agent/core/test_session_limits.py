"""Default limits of sessions: credits within the planned memory, and lanes that fit their card."""

import time
from contextlib import asynccontextmanager
from dataclasses import replace

import pytest

from dpu_agent.base.interface import Applicant
from dpu_agent.config import AgentConfig, SessionsConfig, StoreConfig
from dpu_agent.core.agent import Agent
from dpu_agent.core.agent_memory import COMMAND_BYTES, SESSION_BYTES, peak_memory
from dpu_agent.core.open_tiers import open_blocks
from dpu_agent.core.session_flows import SessionFacts, SessionFlows
from emulator.devices.config import FabricConfig
from emulator.pyverbs.loader import installed
from kvlane.capsule import CommandStatus, Opcode
from kvlane.errors import CapacityError, ConfigError
from kvlane.limits import (
    CREDIT_SLACK,
    DEEP_SESSIONS,
    DEFAULT_SESSIONS,
    MAX_KEYS_PER_CAPSULE,
    SHALLOW_QUEUE_DEPTH,
    SOFT_ROCE_COMPLETIONS,
)
from kvlane.namespace import Namespace
from kvlane.transport.hardware.backend import open_device
from kvlane.transport.verbs.protocols import QpOptions
from tests.support.agent.capsule_host import CapsuleHost, key_array
from tests.unit.dpu_agent.core.test_agent import answers, running

HOST = Applicant(None, "default")


def begin(flows, session_id, asked=64):
    depth = flows.depth_for(HOST, asked)
    flows.begin(session_id, SessionFacts(HOST, None, depth, 0, 0))
    return depth


def test_sessions_beyond_the_deep_ones_get_few_credits_until_one_of_those_ends():
    flows = SessionFlows(None, None, None, SessionsConfig(), None)
    assert begin(flows, 0, asked=2) == 2
    depths = [begin(flows, 1 + number) for number in range(DEEP_SESSIONS + 2)]
    assert depths == [64] * DEEP_SESSIONS + [SHALLOW_QUEUE_DEPTH] * 2
    flows.forget(1)
    assert [begin(flows, 1000), begin(flows, 1001)] == [64, SHALLOW_QUEUE_DEPTH]


def test_a_given_number_of_sessions_all_get_their_credits():
    flows = SessionFlows(None, None, None, SessionsConfig(max_sessions=200), None)
    assert {begin(flows, number) for number in range(200)} == {64}


@pytest.mark.slow
async def test_the_buffers_of_hundreds_of_busy_sessions_fit_the_formula():
    sessions, keys = 300, key_array(*range(MAX_KEYS_PER_CAPSULE))
    async with running(SessionsConfig(watch_grace_ms=3_600_000)) as world:
        hosts = {}
        for _ in range(sessions):
            host = CapsuleHost(world.fabric.devices[1])
            opened = await world.agent.open_session("test", Namespace(), host.qp.endpoint, [], 64)
            host.attach(opened.endpoint, opened.session_id)
            hosts[host] = opened.queue_depth
        for host, depth in hosts.items():
            for _ in range(depth):
                host.send(Opcode.EXIST, keys)
        for host, depth in hosts.items():
            assert {each.status for each in await answers(host, depth)} == {CommandStatus.OK}
        (lane,) = world.agent.lanes.each
        mapped_bytes = sum(queues.sparse.array.nbytes for queues in lane.server._queues)
    shallow_bytes = (SHALLOW_QUEUE_DEPTH + CREDIT_SLACK) * COMMAND_BYTES
    all_bytes = mapped_bytes + (DEFAULT_SESSIONS - sessions) * shallow_bytes
    planned_bytes = peak_memory(AgentConfig(), 1).sessions_bytes
    assert all_bytes + DEFAULT_SESSIONS * SESSION_BYTES <= planned_bytes


@asynccontextmanager
async def on_card(max_cqe, limits):
    """Yield a function that opens a session with an agent on a card with this limit."""
    with installed(FabricConfig()):
        device, host = open_device({}), open_device({})
        card = device._opened
        device._opened = replace(card, limits=replace(card.limits, max_cqe=max_cqe))
        blocks = open_blocks([device], StoreConfig(capacity_bytes=4 << 20), index_seed=1)
        try:
            agent = Agent(blocks, limits, boot_id=bytes(16), clock=time.monotonic_ns)
            cq, options = host.create_cq(16), QpOptions(max_send_wr=1, max_recv_wr=1)
            try:
                yield lambda: agent.open_session(
                    "test", Namespace(), host.create_qp(cq, options).endpoint, [], 64
                )
            finally:
                await agent.stop()
        finally:
            device.close()
            host.close()


@pytest.mark.slow
@pytest.mark.parametrize(("max_cqe", "most"), [(SOFT_ROCE_COMPLETIONS, 50), ((1 << 16) - 1, 101)])
async def test_the_default_on_rdma_is_what_the_completion_queue_allows(max_cqe, most):
    async with on_card(max_cqe, SessionsConfig(watch_grace_ms=3_600_000)) as open_session:
        for _ in range(most):
            await open_session()
        with pytest.raises(CapacityError, match=f"all {most} sessions are taken"):
            await open_session()


@pytest.mark.slow
async def test_a_given_number_beyond_the_card_ends_the_start():
    with pytest.raises(ConfigError, match=r"max_cqe.*lower sessions\.max_sessions"):
        async with on_card(SOFT_ROCE_COMPLETIONS, SessionsConfig(max_sessions=51)):
            pass
