"""Memory that peers were told wrongly, registered again and again, or reached by no address."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from typing import Any

import numpy as np
import pytest

import host_driver
from emulator.devices.config import FabricConfig
from emulator.pyverbs.loader import installed
from host_driver.control import ControlClient
from host_driver.emulated import EmulatedAgent
from host_driver.operations.buffers import block_list
from host_driver.regions.registrations import Registrations
from kvlane.errors import ConfigError, VerbsError
from kvlane.transport.hardware.abi import GidType
from kvlane.transport.hardware.backend import open_device
from kvlane.transport.hardware.gids import choose_gid
from kvlane.transport.hardware.options import AUTO_GID_INDEX
from kvlane.transport.verbs.protocols import MemoryRegion
from tests.support.driver.driver_calls import BLOCK, chain, payload
from tests.support.rdma.fake_rdma import FakeContext, fake_binding

MOST = 1 << 20


@pytest.fixture
def device() -> Iterator[Any]:
    """A device that registers no more than ``MOST`` bytes at once."""
    with installed(FabricConfig()):
        opened = open_device({})
        port = opened.port.opened
        opened.port.opened = replace(port, limits=replace(port.limits, max_mr_size=MOST))
        yield opened
        opened.close()


def test_a_region_is_told_as_long_as_it_is_registered(device: Any) -> None:
    """Mooncake#2017, #304, #1382, #364: regions were cut to a limit, and told in full length."""
    told: list[int] = []

    def announce(regions: Sequence[MemoryRegion]) -> None:
        told.extend(region.length for region in regions)

    memory = Registrations(device, announce, lambda _: None, lambda: None)
    with pytest.raises(VerbsError, match=rf"at most {MOST} \(max_mr_size\), not {MOST + 1}"):
        memory.alloc(MOST + 1)
    rows = memory.alloc(MOST).reshape(2, -1)
    located = memory.locate(block_list(rows, name="blocks", writable=False))
    memory.announce(located.regions)
    assert told == [MOST]
    memory.close()


@pytest.mark.slow
def test_memory_is_told_once_and_never_twice_freed(
    agent: EmulatedAgent, monkeypatch: pytest.MonkeyPatch
) -> None:
    """nixl#1392, nixl#1792: each transfer registered anew, and what came twice was freed twice."""
    told: list[int] = []
    register_memory = ControlClient.register_memory

    def note(client: ControlClient, name: str, regions: Sequence[MemoryRegion]) -> None:
        told.append(len(regions))
        register_memory(client, name, regions)

    monkeypatch.setattr(ControlClient, "register_memory", note)
    with host_driver.connect_sync(agent.control) as dpu:
        memory = dpu.alloc(16 * BLOCK).reshape(16, BLOCK)
        memory[:] = payload(16)
        keys = chain(dpu, 16, 70_000)
        for row in range(16):
            assert dpu.store(keys[row : row + 1], memory[row : row + 1]).ok.all()
            assert dpu.retrieve(keys[row : row + 1], memory[row : row + 1]).ok.all()
        assert told == [1]
        with pytest.raises(ConfigError, match="registered already"):
            dpu.register(memory[3])
        dpu.free(memory)
        with pytest.raises(ConfigError, match="no registered memory"):
            dpu.free(memory)
        into = np.zeros_like(memory)
        assert dpu.retrieve(keys, into).ok.all()
        assert np.array_equal(into, payload(16))


def test_a_null_or_version_1_address_is_never_taken() -> None:
    """sglang#30737, Mooncake#1592, #2259, #82: an address that has no route, or none at all."""
    table = {
        0: ("::", GidType.ROCE_V2),
        1: ("::ffff:192.0.2.7", GidType.IB_OR_ROCE_V1),
        2: ("fe80::1", GidType.ROCE_V2),
        3: ("::ffff:192.0.2.7", GidType.ROCE_V2),
    }
    context = FakeContext(gids=table)
    chosen = choose_gid(fake_binding(context), context, 1, AUTO_GID_INDEX)
    assert str(chosen) == "3: 192.0.2.7 (RoCE v2)"
    assert choose_gid(fake_binding(context), context, 1, 2).index == 2
    for wrong in (0, 1):
        with pytest.raises(ConfigError, match=f"row {wrong} .*in use: .*3: 192.0.2.7"):
            choose_gid(fake_binding(context), context, 1, wrong)
