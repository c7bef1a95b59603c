"""Agents, hosts and files that died, froze, came back or misbehaved, and took others with them."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path
from threading import Thread

import numpy as np
import pytest

import host_driver
from host_driver import DriverConfig, SyncDpu
from host_driver.control import ControlClient
from host_driver.emulated import EmulatedAgent
from host_driver.integrations.agent_link import AgentLink
from kvlane.capsule import Opcode
from kvlane.events.directory import BlockDirectory
from kvlane.keys import block_chain, root_key
from kvlane.namespace import Namespace
from kvlane.transport.verbs.backends import open_device
from tests.support.agent.capsule_host import CapsuleHost, key_array
from tests.support.agent.event_endpoints import Endpoints, seen
from tests.support.agent_process import AgentProcess
from tests.support.driver.driver_calls import BLOCK, chain, frozen, payload
from tests.support.ports import held_address
from tests.support.waiting import wait_until

SLOTS = (f"--capacity={64 * BLOCK}", f"--block-bytes={BLOCK}")
SOON_MS = 1_000
"""For what is to be given up."""
LATER_MS = 60_000
"""For what is to succeed."""
BLOCKS = payload(4)


def link_to(
    target: str, name: str, deadline_ms: int = SOON_MS, link: str = "udp"
) -> tuple[AgentLink, list[bytes]]:
    """An engine's connection, which is up, and the keys of four blocks."""
    # Without the link's own deadline a call would take an hour.
    config = DriverConfig(
        staging_bytes=1 << 20, device_options={"link": link}, operation_timeout_ms=3_600_000
    )
    namespace = Namespace(name=name)
    made = AgentLink(target, namespace, config=config, deadline_ms=deadline_ms)
    wait_until(lambda: made.is_up)
    return made, block_chain(root_key(namespace), range(16), 4)


def keeps(link: AgentLink, keys: list[bytes], blocks: np.ndarray) -> bool:
    """Whether an agent has taken blocks."""
    return link.call(lambda dpu: bool(dpu.store(keys, blocks).ok.all()), otherwise=False)


def fetches(link: AgentLink, keys: list[bytes], into: np.ndarray) -> bool:
    """Whether blocks have come."""
    return link.call(lambda dpu: bool(dpu.retrieve(keys, into).ok.all()), otherwise=False)


# Agents that freeze


@pytest.mark.slow
def test_no_byte_comes_after_a_load_was_given_up() -> None:
    """vllm#32255, vllm#45357, sglang#35049: a late write hit pages that were another request's."""
    # Over pcie the agent writes without the host's help, as RDMA does.
    with AgentProcess(*SLOTS, "--link=pcie") as agent:
        link, keys = link_to(agent.control, "late", link="pcie")
        memory = np.zeros_like(BLOCKS)
        link.register(memory)
        wait_until(lambda: keeps(link, keys, BLOCKS))
        wait_until(lambda: fetches(link, keys, memory))
        with frozen(agent.process.pid):
            assert not fetches(link, keys, memory)
            memory[:] = 0xAB
        elsewhere = np.zeros_like(BLOCKS)
        wait_until(lambda: fetches(link, keys, elsewhere))
        with closing(ControlClient(agent.control)) as operator:
            wait_until(lambda: operator.stats().sessions == 1)
        assert np.array_equal(elsewhere, BLOCKS)
        assert (memory == 0xAB).all()
        link.close()


@pytest.mark.slow
def test_a_frozen_agent_costs_a_deadline_and_the_log_says_so(
    agent: EmulatedAgent, caplog: pytest.LogCaptureFixture
) -> None:
    """LMCache#4123, LMCache#4759: a load hung without a word until a watchdog ended the engine."""
    link, keys = link_to(agent.control, "frozen")
    with frozen(agent.pid):
        assert link.call(lambda dpu: dpu.match(keys), otherwise=-1) == -1
    assert (link.figures.calls, link.figures.failed) == (1, 1)
    assert "MATCH did not end in time" in caplog.text
    link.close()


@pytest.mark.slow
def test_a_stalled_agent_is_left_alone_until_it_answers(agent: EmulatedAgent) -> None:
    """nixl#2047, Mooncake#3688: every transfer waited anew for a peer that had stalled."""
    link, keys = link_to(agent.control, "stalled")
    with frozen(agent.pid):
        answers = {link.call(lambda dpu: dpu.match(keys), otherwise=-1) for _ in range(100)}
        assert answers == {-1}
        assert (link.figures.calls, link.figures.skipped) == (1, 99)
    wait_until(lambda: link.call(lambda dpu: dpu.match(keys), otherwise=-1) == 0)
    link.close()


# Agents that come back


@pytest.mark.hard
@pytest.mark.slow
def test_an_agent_that_restarts_at_once_is_noticed(request: pytest.FixtureRequest) -> None:
    """LMCache#4642, #4069, #4795, #3206: memory of a server that had restarted was still used."""
    request.addfinalizer((holding := ExitStack()).close)
    listen = f"--listen={holding.enter_context(held_address())}"
    with AgentProcess(*SLOTS, "--link=pcie", listen) as agent:
        link, keys = link_to(agent.control, "restarted", LATER_MS, link="pcie")
        memory = BLOCKS.copy()
        link.register(memory)
        assert keeps(link, keys, memory)
        agent.process.kill()
        agent.process.wait()
    with AgentProcess(*SLOTS, "--link=pcie", listen) as again:
        assert again.boot_id != agent.boot_id
        wait_until(lambda: link.call(lambda dpu: dpu.match(keys), otherwise=-1) == 0)
        assert keeps(link, keys, memory)
        memory[:] = 0
        assert fetches(link, keys, memory)
        assert np.array_equal(memory, BLOCKS)
        link.call(lambda dpu: dpu.free(memory), otherwise=None)  # raises unless it is registered
        assert link.figures.connects == 2
        link.close()


def has_exactly(count: int) -> Callable[[BlockDirectory], bool]:
    return lambda blocks: len(blocks) == count


@pytest.mark.slow
async def test_a_router_forgets_what_an_agent_had_before_its_restart(tmp_path: Path) -> None:
    """Mooncake#1336, #2246, #1871: after a restart directory and memory told different things."""
    endpoints = Endpoints(tmp_path)
    with endpoints.reader() as router:
        for first, count in ((0, 4), (2, 1)):
            with AgentProcess(*SLOTS, *endpoints.options) as agent:
                namespace = Namespace(name="routed")
                async with await host_driver.connect(agent.control, namespace=namespace) as dpu:
                    keys = chain(dpu, 4)[first : first + count]
                    assert (await dpu.store(keys, BLOCKS[:count])).ok.all()
                    await seen(router, has_exactly(count))
                    assert router.blocks.match(keys) == count
                agent.process.kill()


# Files that are damaged


@pytest.mark.slow
@pytest.mark.parametrize("are_there", [False, True], ids=["missing", "damaged"])
def test_damaged_files_are_missing_blocks_and_nothing_else(tmp_path: Path, are_there: bool) -> None:
    """vllm#39732, llm-d-kv-cache#514, sglang#38428: a file that was missing ended a worker."""
    files = (f"--nvme={tmp_path}", "--nvme-capacity=32MiB", "--nvme-segment=2MiB")
    options = (*SLOTS, *files, "--set=nvme.write_out_ms=60000")
    with AgentProcess(*options) as agent:
        link, keys = link_to(agent.control, "damaged", LATER_MS)
        assert keeps(link, keys, BLOCKS)
        link.close()
        assert agent.end()[0] == 0
    segments = list(tmp_path.rglob("segment-*"))
    assert segments
    for file in [] if are_there else segments:
        file.unlink()
    with AgentProcess(*options) as agent:
        link, keys = link_to(agent.control, "damaged", LATER_MS)
        for file in segments if are_there else []:
            with file.open("r+b") as opened:
                opened.write(b"\xa5" * file.stat().st_size)
        into = np.zeros_like(BLOCKS)
        assert not fetches(link, keys, into)
        assert keeps(link, keys, BLOCKS)
        assert fetches(link, keys, into)
        assert np.array_equal(into, BLOCKS)
        assert link.figures.failed == 0
        link.close()


# Hosts that misbehave


def misbehave(agent: EmulatedAgent) -> None:
    """Send what is no capsule, then have the agent read memory that was taken away."""
    device = open_device("emulator", {})
    host = CapsuleHost(device, receives=8)
    with closing(ControlClient(agent.control)) as control:
        others = control.stats().sessions
        namespace = Namespace(name="hostile")
        opened = control.open_session("hostile", namespace, host.qp.endpoint, [host.region], 4)
        host.attach(opened.endpoint, opened.session_id)
        host.send_bytes(np.full(300, 0xA5, np.uint8))
        described = host.descriptors(0)
        host.region.close()
        host.send(Opcode.STORE, key_array(1), described)

        def is_thrown_out() -> bool:
            device.progress()
            return control.stats().sessions == others

        wait_until(is_thrown_out)
    device.close()


def test_a_bad_host_among_eight_others_harms_none(agent: EmulatedAgent) -> None:
    """InfiniStore#179, InfiniStore#82, aibrix#1102: eight clients, or one, ended the server."""
    hosts = [host_driver.connect_sync(agent.control) for _ in range(8)]
    wrong: list[int] = []

    def work(number: int, dpu: SyncDpu) -> None:
        keys, blocks = chain(dpu, 4, 1000 * number), payload(4, seed=number)
        for _ in range(5):
            into = np.zeros_like(blocks)
            if not dpu.store(keys, blocks).ok.all() or not dpu.retrieve(keys, into).ok.all():
                wrong.append(number)
            if not np.array_equal(into, blocks):
                wrong.append(number)

    threads = [Thread(target=work, args=each) for each in enumerate(hosts)]
    for thread in threads:
        thread.start()
    misbehave(agent)
    for thread in threads:
        thread.join()
    assert wrong == []
    for dpu in hosts:
        dpu.close()
