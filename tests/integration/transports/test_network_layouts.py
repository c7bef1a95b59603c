"""A host that reaches an agent's port moves blocks, in each everyday network.

Starts cost the most here, so layouts are subtests that share their host and agents. Those run
without capabilities.
"""

from __future__ import annotations

import secrets
import socket
import struct
from contextlib import ExitStack, closing, contextmanager

import pytest

from kvlane.control.tls import make_certificates
from kvlane_tools.bench.lab import inside
from kvlane_tools.bench.lab_agents import AGENT_PORT, launch_agent
from tests.studies.network.hosts import launch_host
from tests.support.networks import network_layouts as layouts
from tests.support.networks.network_layouts import laid_out, new_lab

pytestmark = [pytest.mark.slow, pytest.mark.hard]

BLOCKS = 3
SIZES_BYTES = (100, (1 << 20) + 1)
BALANCED_SESSIONS = 6
SOURCE_PORT = 40000
ANY_IPV4 = f"--listen=0.0.0.0:{AGENT_PORT}"
ANY_ADDRESS = f"--listen=[::]:{AGENT_PORT}"


@contextmanager
def serving(machine, command, *options):
    small = "--set=store.capacity_bytes=32MiB"
    trust = "--trust=0.0.0.0/0,::/0"  # layouts change the host's address, and the lab is closed
    with closing(launch_agent(machine, command, small, trust, *options)) as agent:
        try:
            agent.wait_ready()
            yield
        finally:
            print(agent.log())
            agent.kill()


def transport_of_verified_blocks(host, target, **settings):
    """Store new blocks in a new session, and compare each byte that comes back."""
    try:
        transport = host.call("connect", target=target, **settings)
        for block_bytes in SIZES_BYTES:
            keys = [secrets.token_hex(32) for _ in range(BLOCKS)]
            host.call("allocate", blocks=BLOCKS, block_bytes=block_bytes)
            host.call("put", keys=keys)
            assert host.call("verify", keys=keys)
        return transport
    finally:
        host.call("close")


@pytest.mark.parametrize(
    "translated",
    [layouts.cluster_ip, layouts.published_ports, layouts.remapped_port, layouts.random_service],
)
def test_a_layout_inherits_no_nat_entry(translated):
    """An old entry with the same source port would make the firewall drop the SYN."""
    with new_lab() as lab, ExitStack() as undo:
        with inside(lab.servers[0].path):
            undo.enter_context(socket.create_server(("", AGENT_PORT)))
        for layout in translated, layouts.firewall_with_one_tcp_port:
            with laid_out(lab, layout) as target, inside(lab.host.path):
                address, port = target.split(":")
                with socket.create_connection((address, port), 5, ("", SOURCE_PORT)) as stream:
                    assert stream.getpeername() == (address, int(port))
                    # A reset frees the source port at once.
                    stream.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


@pytest.mark.parametrize("has_tls", [False, True], ids=["plain", "tls"])
def test_an_agent_serves_over_tcp_in_every_layout(has_tls, subtests, tmp_path):
    with new_lab(servers=2) as lab, ExitStack() as undo:
        first, second = lab.servers
        options = []
        settings = {}
        if has_tls:
            names = [first.ipv4, first.ipv6, second.ipv4, lab.host.gateway_ipv4]
            names += [layouts.SERVICE_IP, layouts.SECOND_NETWORK_IP]
            make_certificates(tmp_path, names, ["host"])
            options.append(f"--set=security.tls_directory={tmp_path / 'agent'}")
            settings["tls_directory"] = str(tmp_path / "host")
        undo.enter_context(serving(second, "agent", ANY_IPV4, *options))
        with laid_out(lab, layouts.ipv6_only):  # a start must need no IPv4 address
            undo.enter_context(serving(first, "agent", ANY_ADDRESS, *options))
        host = undo.enter_context(closing(launch_host(lab.host)))

        with subtests.test(ANY_IPV4):
            target = f"{second.ipv4}:{AGENT_PORT}"
            assert transport_of_verified_blocks(host, target, **settings) == "tcp"
        for layout in (*layouts.TO_ONE_AGENT, *layouts.BALANCED):
            with subtests.test(layout.__name__), laid_out(lab, layout) as target:
                for _ in range(BALANCED_SESSIONS if layout in layouts.BALANCED else 1):
                    assert transport_of_verified_blocks(host, target, **settings) == "tcp"


def test_emulate_takes_tcp_only_where_its_packets_do_not_arrive(subtests):
    with new_lab() as lab, closing(launch_host(lab.host)) as host:
        (server,) = lab.servers

        def chosen_in(layout):
            with laid_out(lab, layout) as target:
                return transport_of_verified_blocks(host, target)

        with subtests.test("only a wildcard address"), serving(server, "emulate", ANY_IPV4):
            assert chosen_in(layouts.routed) == "udp"
            assert chosen_in(layouts.host_behind_nat) == "tcp"
            assert chosen_in(layouts.tunnel) == "tcp"

        with subtests.test("a data address"), ExitStack() as undo:
            # The NIC reads its MTU at the start. Small packets pass here, and full ones do not.
            with laid_out(lab, layouts.jumbo_frames_only_at_the_ends) as target:
                data_address = f"--data-listen={server.ipv4}:4791"
                undo.enter_context(serving(server, "emulate", ANY_IPV4, data_address))
                assert transport_of_verified_blocks(host, target) == "tcp"
            assert chosen_in(layouts.routed) == "udp"
            assert chosen_in(layouts.host_behind_nat) == "tcp"


def test_a_named_link_or_faults_fail_behind_nat_with_both_addresses(subtests):
    with new_lab() as lab, closing(launch_host(lab.host)) as host:
        (server,) = lab.servers
        for option in "--link=udp", "--faults=dup=0.01":
            with subtests.test(option), serving(server, "emulate", ANY_IPV4, option):
                with laid_out(lab, layouts.routed) as target:
                    assert transport_of_verified_blocks(host, target) == "udp"
                with (
                    laid_out(lab, layouts.host_behind_nat) as target,
                    pytest.raises(RuntimeError) as failure,
                ):
                    host.call("connect", target=target)
                message = str(failure.value).partition("; last output")[0]
                print(message)
                assert lab.host.ipv4 in message
                assert server.ipv4 in message
