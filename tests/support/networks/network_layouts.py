"""Everyday networks between a host and agents, built in the lab of ``make bench ARGS=network``.

A layout changes a freshly wired lab, and returns the target that the host's user would write.
"""

from __future__ import annotations

import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager

from kvlane_tools.bench.lab import CABLES, Lab, LabUnavailableError, inside
from kvlane_tools.bench.lab_agents import AGENT_PORT
from kvlane_tools.bench.peers.processes import PeerProcess
from tests.support.requirements import lacking

Layout = Callable[[Lab, ExitStack], str]
SERVICE_IP = "10.96.0.10"
SECOND_NETWORK_IP = "10.80.0.1"
_OTHER_PORT = 30057


def new_lab(servers: int = 1) -> closing[Lab]:
    """A lab for a ``with``; a test is skipped where none can be made."""
    try:
        return closing(Lab(servers))
    except LabUnavailableError as error:
        lacking(str(error))


@contextmanager
def laid_out(lab: Lab, layout: Layout) -> Iterator[str]:
    """Yield a layout's target, and restore the lab afterwards."""
    with ExitStack() as undo:
        undo.callback(lab.rewire)
        yield layout(lab, undo)


def routed(lab, _undo):
    return f"{lab.servers[0].ipv4}:{AGENT_PORT}"


def path_mtu_1280(lab, undo):
    _limit_path(lab, 1280)
    return routed(lab, undo)


def unequal_mtus(lab, undo):
    lab.send_single_packets()
    _allow_jumbo_frames(lab, lab.servers[0])
    return routed(lab, undo)


def jumbo_frames_only_at_the_ends(lab, undo):
    for machine in lab.machines:
        _allow_jumbo_frames(lab, machine)
    _limit_path(lab, 1500)
    return routed(lab, undo)


def policy_routing(lab, undo):
    lab.host.run("ip route delete default")
    lab.host.run(f"ip route add default via {lab.host.gateway_ipv4} table 129")
    lab.host.run("ip rule add lookup 129")
    undo.callback(lab.host.run, "ip rule delete lookup 129")
    return routed(lab, undo)


def cluster_ip(lab, _undo):
    lab.add_rule("prerouting", f"ip daddr {SERVICE_IP} dnat to {lab.servers[0].ipv4}")
    return f"{SERVICE_IP}:{AGENT_PORT}"


def masqueraded_cluster_ip(lab, undo):
    lab.add_rule("postrouting", "ct status dnat masquerade")
    return cluster_ip(lab, undo)


def host_behind_nat(lab, undo):
    """Docker's default network: only answers reach the host."""
    lab.add_rule("postrouting", f"ip saddr {lab.host.ipv4} masquerade")
    _admit_only(lab, f"ip saddr {lab.host.ipv4}")
    return routed(lab, undo)


def published_ports(lab, _undo):
    """``docker run -p`` for all ports, TCP and UDP."""
    agent = lab.servers[0].ipv4
    lab.add_rule("prerouting", f"ip daddr {lab.host.gateway_ipv4} dnat to {agent}")
    lab.add_rule("postrouting", f"ip saddr {agent} masquerade")
    _admit_only(lab, "ct status dnat", f"ip saddr {agent}")
    return f"{lab.host.gateway_ipv4}:{AGENT_PORT}"


def remapped_port(lab, undo):
    lab.add_rule("prerouting", f"tcp dport {_OTHER_PORT} dnat to {routed(lab, undo)}")
    _admit_only(lab, "ct status dnat")
    return f"{lab.host.gateway_ipv4}:{_OTHER_PORT}"


def tunnel(lab, undo):
    """``ssh -L`` or ``kubectl port-forward``: each end sees its peer on loopback."""
    if not shutil.which("socat"):
        lacking("socat is not installed; it is of Debian's package socat")

    def far_end(folder):
        return ["socat", f"UNIX-LISTEN:{folder}/socket,fork", f"TCP4:127.0.0.1:{AGENT_PORT}"]

    def near_end(_folder):
        listen = f"TCP4-LISTEN:{_OTHER_PORT},bind=127.0.0.1,reuseaddr,fork"
        return ["socat", listen, f"UNIX-CONNECT:{far.folder}/socket"]

    _admit_only(lab)
    with inside(lab.servers[0].path):
        far = undo.enter_context(closing(PeerProcess("socat", far_end)))
        far.connect(f"{far.folder}/socket").close()
    with inside(lab.host.path):
        near = undo.enter_context(closing(PeerProcess("socat", near_end)))
        near.connect(("127.0.0.1", _OTHER_PORT)).close()
    return f"127.0.0.1:{_OTHER_PORT}"


def firewall_with_one_tcp_port(lab, undo):
    _admit_only(lab, f"ip saddr {lab.host.ipv4} tcp dport {AGENT_PORT}")
    return routed(lab, undo)


def second_network(lab, _undo):
    """The host reaches only the agent's second interface."""
    agent = lab.servers[0]
    lab.host.run("ip link set eth0 down")
    agent.run(f"ip link add eth1 {CABLES} type veth peer name eth1 netns {lab.host.path}")
    for machine, address in (agent, SECOND_NETWORK_IP), (lab.host, "10.80.0.2"):
        machine.run(f"ip address add {address}/24 dev eth1")
        machine.run("ip link set eth1 up")
    return f"{SECOND_NETWORK_IP}:{AGENT_PORT}"


def ipv6_only(lab, _undo):
    for machine in lab.machines:
        machine.run("ip -4 address flush dev eth0")
    return f"[{lab.servers[0].ipv6}]:{AGENT_PORT}"


def random_service(lab, _undo):
    """kube-proxy with iptables: each connection goes to any agent."""
    return _balance(lab, "random")


def round_robin_service(lab, _undo):
    """kube-proxy with IPVS: a connection never goes to the agent of the one before."""
    return _balance(lab, "inc")


def _balance(lab, generator):
    agents = ", ".join(f"{number}: {server.ipv4}" for number, server in enumerate(lab.servers))
    choice = f"numgen {generator} mod {len(lab.servers)} map {{ {agents} }}"
    lab.add_rule("prerouting", f"ip daddr {SERVICE_IP} tcp dport {AGENT_PORT} dnat to {choice}")
    _admit_only(lab, "ct status dnat")
    return f"{SERVICE_IP}:{AGENT_PORT}"


def _admit_only(lab, *matches):
    for match in ("ct state established,related", *matches):
        lab.add_rule("forward", f"{match} accept")
    lab.add_rule("forward", "drop")


def _allow_jumbo_frames(lab, machine):
    machine.run("ip link set eth0 mtu 9001")
    lab.router.run(f"ip link set {machine.router_interface} mtu 9001")


def _limit_path(lab, mtu_bytes):
    lab.send_single_packets()
    for machine in lab.machines:
        port = machine.router_interface
        lab.router.run(f"ip route add {machine.ipv4} dev {port} mtu lock {mtu_bytes}")


TO_ONE_AGENT = (
    routed,
    path_mtu_1280,
    unequal_mtus,
    jumbo_frames_only_at_the_ends,
    policy_routing,
    cluster_ip,
    masqueraded_cluster_ip,
    host_behind_nat,
    published_ports,
    remapped_port,
    tunnel,
    firewall_with_one_tcp_port,
    second_network,
    ipv6_only,
)
BALANCED = (random_service, round_robin_service)
