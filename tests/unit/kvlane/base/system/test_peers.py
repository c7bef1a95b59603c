"""The user of a socket's peer is told only while that peer's socket is open on this machine."""

from __future__ import annotations

import os
import socket
import struct
from contextlib import ExitStack
from ipaddress import ip_address
from itertools import product

import pytest

from kvlane.base.system import peers
from kvlane.base.system.peers import Peer, peer_at_udp, peer_of
from tests.support.networks.network_namespaces import cable
from tests.support.waiting import is_readable


@pytest.fixture(params=["sock_diag", "tables"])
def undo(request, monkeypatch):
    if request.param == "tables":
        monkeypatch.setattr(peers, "_NETLINK_SOCK_DIAG", 31)  # Linux has no such protocol
    else:
        monkeypatch.setattr(peers, "_rows_of", lambda *_: ())
    with ExitStack() as stack:
        yield stack


def connected(undo, own_family=socket.AF_INET, host="127.0.0.1"):
    listener = undo.enter_context(socket.create_server(("127.0.0.1", 0)))
    caller = undo.enter_context(socket.socket(own_family))
    caller.connect((host, listener.getsockname()[1]))
    return caller, undo.enter_context(listener.accept()[0])


def test_a_local_peer_has_its_user(undo):
    assert peer_of(connected(undo)[1]) == (ip_address("127.0.0.1"), os.geteuid())


def test_a_peer_with_a_dual_stack_socket_has_its_user(undo):
    _, accepted = connected(undo, socket.AF_INET6, "::ffff:127.0.0.1")
    assert peer_of(accepted) == (ip_address("127.0.0.1"), os.geteuid())


@pytest.mark.parametrize("resets", [False, True])
def test_a_closed_local_socket_does_not_pass_for_another_machine(undo, resets):
    caller, accepted = connected(undo)
    caller.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", resets, 0))
    caller.close()
    assert is_readable(accepted)
    with pytest.raises(OSError, match=r"has closed|not connected"):
        peer_of(accepted)


@pytest.mark.slow
def test_a_local_peer_has_its_user_at_every_pair_of_addresses(undo):
    here, _ = undo.enter_context(cable())
    here.ip("address", "add", "10.77.0.9/24", "dev", here.INTERFACE)
    with here.entered():
        listener = undo.enter_context(socket.create_server(("", 5000)))
        for source, target in product(("127.0.0.1", here.ipv4, "10.77.0.9"), repeat=2):
            undo.enter_context(socket.create_connection((target, 5000), source_address=(source, 0)))
            assert peer_of(undo.enter_context(listener.accept()[0])).user == os.geteuid()


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["ipv4", "ipv6", "link_local"])
def test_a_remote_peer_does_not_get_the_user_of_a_listener_with_its_port(undo, kind):
    here, there = undo.enter_context(cable())
    family = socket.AF_INET if kind == "ipv4" else socket.AF_INET6
    scope = f"%{here.INTERFACE}" if kind == "link_local" else ""
    with here.entered():
        listener = undo.enter_context(socket.create_server(("", 5000), family=family))
        undo.enter_context(socket.create_server(("", 22), family=family))
    target = getattr(here, kind) + scope, 5000
    with there.entered():
        undo.enter_context(socket.create_connection(target, source_address=("", 22)))
    with here.entered():
        accepted = undo.enter_context(listener.accept()[0])
        assert peer_of(accepted) == Peer(ip_address(getattr(there, kind)))
        undo.enter_context(socket.create_connection(target))
        assert peer_of(undo.enter_context(listener.accept()[0])).user == os.geteuid()


def test_unix_and_udp_peers_have_their_users():
    one, other = socket.socketpair()
    with one, other, socket.socket(type=socket.SOCK_DGRAM) as bound:
        assert peer_of(one) == Peer(user=os.geteuid())
        bound.bind(("127.0.0.1", 0))
        assert peer_at_udp(*bound.getsockname()).user == os.geteuid()
        assert peer_at_udp("192.0.2.9", bound.getsockname()[1]).user is None
