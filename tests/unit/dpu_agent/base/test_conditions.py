"""Readings become conditions, and only some settings reload. ``make faults`` has real faults."""

from __future__ import annotations

import asyncio
import errno
from dataclasses import replace
from unittest.mock import AsyncMock, Mock

import pytest

from dpu_agent.base.conditions import REMEDIES, Conditions, DiskHealth, Vitals
from dpu_agent.config import AgentConfig
from dpu_agent.runtime.reload import RELOADABLE, Reloader, require_reloadable
from kvlane.base.settings.config import load_text
from kvlane.errors import CapacityError, ConfigError
from tests.support.repository import ROOT

SECOND = 10**9
WELL = Vitals(0, 500 * SECOND, None, 100, DiskHealth())


@pytest.mark.parametrize(
    ("name", "change"),
    [
        ("disk_full", {"disks": DiskHealth(is_squeezed=True)}),
        ("disk_full", {"disks": DiskHealth({"d": errno.EDQUOT})}),
        ("disk_read_only", {"disks": DiskHealth({"d": errno.EROFS})}),
        ("disk_failed", {"disks": DiskHealth({"\udcff": errno.EIO})}),
        ("reads_failed", {"disks": DiskHealth(read_failure="a read has failed")}),
        ("disk_slow", {"disks": DiskHealth(slowest_ns=3 * SECOND)}),
        ("memory_short", {"memory_left_bytes": 0}),
        ("descriptors_short", {"descriptors_left": 1}),
        ("clock_jumped", {"wall_ns": 0}),
        ("clock_jumped", {"wall_ns": 600 * SECOND}),
    ],
)
def test_a_condition_begins_and_ends(name: str, change: dict) -> None:
    conditions = Conditions()
    conditions.take(WELL)
    assert not conditions.present
    conditions.take(sick := replace(WELL, **change))
    assert list(conditions.present) == [name]
    assert conditions.present[name].encode().endswith(REMEDIES[name].encode())
    for passed_s, lingers in (
        (1, name in ("disk_slow", "reads_failed", "clock_jumped")),
        (31, False),
    ):
        passed_ns = passed_s * SECOND
        conditions.take(replace(WELL, now_ns=passed_ns, wall_ns=sick.wall_ns + passed_ns))
        assert bool(conditions.present) == lingers


def test_a_source_begins_and_ends_a_condition() -> None:
    conditions, causes = Conditions(), {"disk_failed": "a cause"}
    conditions.sources.append(lambda: causes)
    conditions.take(WELL)
    assert conditions.present == {"disk_failed": f"a cause; {REMEDIES['disk_failed']}"}
    causes.clear()
    conditions.take(replace(WELL, now_ns=1))
    assert not conditions.present


def test_two_sources_of_one_condition_both_show() -> None:
    conditions = Conditions()
    conditions.sources.append(lambda: {"rdma_not_used": "a host"})
    conditions.sources.append(lambda: {"rdma_not_used": "a member"})
    conditions.take(WELL)
    assert conditions.present["rdma_not_used"].startswith("a host; a member; ")


def test_short_memory_refuses_sessions() -> None:
    conditions = Conditions()
    conditions.take(replace(WELL, memory_left_bytes=5 << 20))
    with pytest.raises(CapacityError, match="5 MiB"):
        conditions.require_memory()


@pytest.mark.parametrize(
    ("old", "new", "named"),
    [
        ("", "device: {options: {link: pcie}}", "device.options.link"),
        ("", "tenants: {a.share: {share: 1}}", "list of tenants"),
        ("tenants: {a: &s {share: 0.1}, b: *s}", "tenants: {b: &s {share: 0.1}, a: *s}", "list of"),
        ("tenants: {a: {share: 1}}", "tenants: {a: {share: 1, policy: arc}}", "tenants.a.policy"),
        ("tenants: {a: {stored_bytes: 1}}", "", "a.stored_bytes"),
    ],
)
def test_a_change_that_needs_a_restart_is_named(old: str, new: str, named: str) -> None:
    with pytest.raises(ConfigError, match=named):
        require_reloadable(*(load_text(AgentConfig, text, "file") for text in (old, new)))


@pytest.mark.parametrize("lack", [MemoryError(), RuntimeError("can't start new thread")])
def test_a_reload_that_lacks_memory_is_refused_and_the_next_one_works(lack: Exception) -> None:
    new = load_text(AgentConfig, "data: {spin_us: 7}", "file")
    reloader = Reloader(AgentConfig(), Mock(side_effect=[lack, new]))
    signals, agent = Mock(), Mock(conditions=Conditions(), reconfigure=AsyncMock())
    parts = Mock(agent=agent, features=[], blocks=Mock(stores=[]))

    async def reload_twice() -> None:
        following = asyncio.create_task(reloader.follow(signals, parts))
        await asyncio.sleep(0)
        for is_refused in True, False:
            signals.reload_with.call_args.args[0]()
            while bool(agent.conditions.present) != is_refused:
                assert not following.done(), following.exception()
                await asyncio.sleep(0.01)
        following.cancel()

    asyncio.run(reload_twice())
    assert reloader.config == new


def test_the_manual_lists_conditions_and_reloadable_settings() -> None:
    for page, names in ("reference/conditions", REMEDIES), ("reference/agent", RELOADABLE):
        text = (ROOT / "docs" / f"{page}.md").read_text()
        assert [name for name in names if f"`{name}`" not in text] == []
