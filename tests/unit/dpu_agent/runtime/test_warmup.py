"""The round of commands before the agent is ready: it works, leaves nothing, and never hangs."""

from __future__ import annotations

import logging
from functools import partial
from itertools import count

import pytest

from dpu_agent.cache.policy.registry import make_policy
from dpu_agent.config import TenantConfig
from dpu_agent.runtime.warmup import warm_up
from dpu_agent.tenants.table import Tenants
from dpu_agent.tiers.policy_memory import PolicyMemory
from kvlane.transport.verbs.enums import WrOpcode
from tests.support.rdma.loopback_verbs import LoopbackFabric


@pytest.mark.parametrize("colder", [False, True])
def test_a_good_device_passes_and_is_left_as_it_was(
    colder: bool, caplog: pytest.LogCaptureFixture
) -> None:
    fabric = LoopbackFabric(devices=1)
    (device,) = fabric.devices
    assert warm_up(device, partial(make_policy, "lru"), clock=lambda: 0, colder=colder)
    assert caplog.records == []
    assert (fabric.qps, device.regions) == ({}, {})


@pytest.mark.parametrize("colder", [False, True])
def test_a_store_with_shares_passes_too(colder: bool, caplog: pytest.LogCaptureFixture) -> None:
    (device,) = LoopbackFabric(devices=1).devices
    tenants = Tenants({"a": TenantConfig(share=0.5, policy="reuse")})
    make = partial(PolicyMemory("").new_policy, "memory")
    new_policy = partial(tenants.new_policy, "store", make, "lru")
    assert warm_up(device, new_policy, clock=lambda: 0, colder=colder)
    assert caplog.records == []


@pytest.mark.slow
@pytest.mark.parametrize("lost", [WrOpcode.SEND, WrOpcode.RDMA_READ, WrOpcode.RDMA_WRITE])
def test_a_device_that_carries_nothing_is_reported_in_the_end(
    lost: WrOpcode, caplog: pytest.LogCaptureFixture
) -> None:
    fabric = LoopbackFabric(devices=1)
    (device,) = fabric.devices
    fabric.hold(lost)
    ticks = count(step=1_000_000_000)
    assert not warm_up(device, partial(make_policy, "lru"), clock=lambda: next(ticks))
    (record,) = caplog.records
    assert record.levelno == logging.WARNING
    assert "no response" in record.getMessage()
    assert (fabric.qps, device.regions) == ({}, {})
