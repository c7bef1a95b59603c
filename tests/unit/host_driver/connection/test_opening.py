"""Held: an opening compiles the kernels of both ends side by side, and matches their NICs."""

from __future__ import annotations

import pytest

from host_driver import DriverConfig, Namespace
from host_driver.connection import opening
from host_driver.emulated import parse_emulated

UDP = {"driver", "nic-udp"}
AGENT = {"agent", "policy-lru"}


@pytest.mark.parametrize(
    ("target", "sets"),
    [
        ("127.0.0.1:1", {"driver"}),  # the agent has yet to name its transports
        ("emulated:", UDP | AGENT),
        ("emulated:?link=pcie&policy=arc", AGENT | {"driver", "nic-shm", "policy-arc"}),
        ("emulated:?nvme=folder", UDP | AGENT | {"tiers"}),
        ("emulated:?hbm=1MiB", UDP | AGENT | {"tiers"}),
    ],
)
def test_an_opening_asks_for_all_its_kernels_first(
    target: str, sets: set[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    def stop(names: list[str], **_: object) -> None:
        raise InterruptedError(set(names))

    monkeypatch.setattr("host_driver.emulated.compile_sets", stop)
    with pytest.raises(InterruptedError) as asked:
        opening.open_session(target, Namespace(), DriverConfig())
    assert asked.value.args == (sets,)


@pytest.mark.parametrize(
    ("options", "wanted"),
    [
        ({}, {"link": "udp", "batching": "messages"}),
        ({"link": "udp"}, {"link": "udp", "batching": "messages"}),
        ({"batching": "auto"}, {"link": "udp", "batching": "auto"}),
        ({"link": "pcie"}, {"link": "pcie"}),
    ],
)
def test_the_drivers_nic_is_like_that_of_the_agent_that_it_starts(
    options: dict[str, object], wanted: dict[str, object]
) -> None:
    emulated = parse_emulated("emulated:?link=udp&batching=messages")
    config = opening._on_link(emulated, DriverConfig(device_options=options))
    assert config.device_options == wanted
