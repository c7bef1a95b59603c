"""The options of the emulator backend.

Behaviour common to all backends is tested in ``test_verbs_contract.py``.
"""

from __future__ import annotations

import socket
from pathlib import Path

import pytest

from emulator.backend import _numbered, open_device, open_ports
from emulator.nic.options import NicOptions
from kvlane.errors import ConfigError, VerbsError
from kvlane.transport.verbs.enums import QpState
from kvlane.transport.verbs.protocols import QpOptions
from kvlane_tools.ports import reserved_port
from tests.support.rdma.udp_ends import udp_ends


@pytest.mark.parametrize(
    "options", [{"ack_timeout_code": 32}, {"max_send_wr": 0}, {"retry_count": 8}]
)
def test_options_out_of_range_are_named(options: dict[str, int]) -> None:
    with pytest.raises(VerbsError, match=next(iter(options))):
        QpOptions(**options)


@pytest.mark.parametrize(
    "options",
    [
        {"lissten": "127.0.0.1:0"},
        {"mtu_bytes": 1500},
        {"faults": "drop=2"},
        {"listen": "here"},
        {"batching": "packets"},
        {"batching": "messages", "link": "pcie"},
        {"batching": "messages", "link": "raw", "interface": "eth0"},
    ],
)
def test_options_of_the_nic_are_checked(options: dict[str, object]) -> None:
    with pytest.raises(ConfigError):
        open_device(options)


@pytest.mark.parametrize(
    ("options", "count"), [({}, 3), ({"link": "pcie"}, 3), ({"pcap": "x.pcapng"}, 1)]
)
def test_ports_of_one_kind_are_devices_of_their_own(
    options: dict[str, object], count: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    ports = open_ports(options, 3)
    try:
        assert len(ports) == count
        assert len({port.name for port in ports}) == count
    finally:
        for port in ports:
            port.close()


def test_a_listen_address_with_a_port_numbers_them_on() -> None:
    options = NicOptions(listen="127.0.0.1:7000", seed=5)
    assert [_numbered(options, number).listen for number in (0, 2)] == [
        "127.0.0.1:7000",
        "127.0.0.1:7002",
    ]
    assert _numbered(options, 2).seed == 7
    assert _numbered(NicOptions(), 2) == NicOptions()


def test_a_port_that_is_taken_leaves_none_open() -> None:
    with reserved_port(2) as before, socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as taken:
        taken.bind(("127.0.0.1", before + 1))
        with pytest.raises(ConfigError, match=r"another process has it.*data\.workers to 1 "):
            open_ports({"listen": f"127.0.0.1:{before}"}, 2)
        open_device({"listen": f"127.0.0.1:{before}"}).close()


def test_ports_end_with_the_last_that_there_is() -> None:
    with pytest.raises(ConfigError, match=r"127\.0\.0\.1:65536.*data\.workers to 1 or less"):
        open_ports({"listen": "127.0.0.1:65535"}, 2)


@pytest.mark.parametrize("listen", ["[::1]:0", "[2001:db8::7]:4791"])
def test_an_ipv6_address_is_refused_because_the_link_has_ipv4_only(listen: str) -> None:
    for open_some in (open_device, lambda options: open_ports(options, 2)):
        with pytest.raises(ConfigError, match="udp link has IPv4 only") as caught:
            open_some({"listen": listen})
        assert f"listen: {listen} is an IPv6 address" in str(caught.value)


def test_ports_of_an_ipv6_address_are_counted_on() -> None:
    options = NicOptions(listen="[2001:db8::7]:4791")
    assert _numbered(options, 2).listen == "[2001:db8::7]:4793"


@pytest.mark.parametrize(
    ("is_compiled", "code", "state_after_5_s", "state_after_20_s"),
    [
        (True, 15, QpState.ERR, QpState.ERR),
        (False, 15, QpState.RTS, QpState.ERR),
        (False, 0, QpState.RTS, QpState.RTS),
        (False, 31, QpState.RTS, QpState.RTS),
    ],
)
def test_an_interpreted_nic_waits_longer_for_a_silent_peer(
    monkeypatch, is_compiled, code, state_after_5_s, state_after_20_s
):
    monkeypatch.setattr("emulator.backend.JIT_ENABLED", is_compiled)
    with udp_ends(protected=False, timer=code) as (near, far):
        now_ns = near.device.nic._clock()
        monkeypatch.setattr(near.device.nic, "_clock", lambda: now_ns)
        near.post(far, 64)
        states = []
        for _ in range(200):
            now_ns += 100_000_000
            near.device.progress()
            states.append(near.qp.state)
        assert (states[49], states[199]) == (state_after_5_s, state_after_20_s)
