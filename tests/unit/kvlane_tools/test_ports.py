"""A reserved port goes to no other socket, and any server can bind it."""

import socket

import pytest

from kvlane.errors import ConfigError
from kvlane_tools import ports
from kvlane_tools.ports import reserved_port

KINDS = [socket.SOCK_STREAM, socket.SOCK_DGRAM]


@pytest.mark.parametrize("kind", KINDS)
def test_a_server_binds_a_reserved_port_without_options(kind):
    with reserved_port() as port, socket.socket(type=kind) as server:
        server.bind(("127.0.0.1", port))


@pytest.mark.parametrize(
    ("ephemeral", "firsts"),
    [("20003 65533", [20000, 20001, 65534]), ("1024 65535", range(20000, 65535))],
)
def test_ephemeral_ports_are_the_last_resort(ephemeral, firsts, tmp_path, monkeypatch):
    (tmp_path / "range").write_text(ephemeral)
    monkeypatch.setattr(ports, "_EPHEMERAL_RANGE", tmp_path / "range")
    assert sorted(ports._candidates(2)) == list(firsts)


def test_reserved_ports_are_not_given_again(monkeypatch):
    with reserved_port(2) as first:
        monkeypatch.setattr(ports, "_candidates", lambda _: [first, first + 1])
        with pytest.raises(ConfigError, match="no port is free"), reserved_port():
            pass


@pytest.mark.parametrize("kind", KINDS)
def test_a_bound_port_is_not_given(kind, monkeypatch):
    with socket.socket(type=kind) as server:
        server.bind(("127.0.0.1", 0))
        monkeypatch.setattr(ports, "_candidates", lambda _: [server.getsockname()[1]])
        with pytest.raises(ConfigError, match="no port is free"), reserved_port():
            pass
