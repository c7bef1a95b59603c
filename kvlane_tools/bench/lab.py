"""A lab of network namespaces around one router, with no route to the outside.

Only descriptors and processes hold the namespaces, so even a killed owner leaves none behind.
"""

from __future__ import annotations

import ctypes
import os
import shlex
import shutil
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from kvlane.errors import ConfigError

UNPRIVILEGED = ("setpriv", "--bounding-set=-all", "--inh-caps=-all", "--no-new-privs")
"""The prefix of a command that runs without any capability."""
CABLES = "group 1"
"""The group of interfaces that ``Lab.rewire`` removes."""
_PACKAGES = {"ip": "iproute2", "nft": "nftables", "ethtool": "ethtool", "setpriv": "util-linux"}
_OWN_NAMESPACE = "/proc/thread-self/ns/net"
_CLONE_NEWNET = 0x40000000
_libc = ctypes.CDLL(None, use_errno=True)


class LabUnavailableError(ConfigError):
    """This machine lacks a program or a privilege that the lab needs."""


@contextmanager
def inside(path: str) -> Iterator[None]:
    """Put this thread into a network namespace. Its new sockets and processes stay there."""
    with open(_OWN_NAMESPACE, "rb") as before, open(path, "rb") as wanted:
        _require_allowed(_libc.setns(wanted.fileno(), _CLONE_NEWNET))
        try:
            yield
        finally:
            _require_allowed(_libc.setns(before.fileno(), _CLONE_NEWNET))


def _require_allowed(result: int) -> None:
    if result:
        raise LabUnavailableError(
            f"network namespaces are refused ({os.strerror(ctypes.get_errno())}); run as root, "
            "with CAP_SYS_ADMIN and CAP_NET_ADMIN"
        )


class LabNamespace:
    """A new network namespace, which has only its loopback interface."""

    def __init__(self) -> None:
        with inside(_OWN_NAMESPACE):
            _require_allowed(_libc.unshare(_CLONE_NEWNET))
            self._descriptor = os.open(_OWN_NAMESPACE, os.O_RDONLY)
        self.path = f"/proc/{os.getpid()}/fd/{self._descriptor}"
        self.run("ip link set lo up")
        # The search for duplicates would block each new address for seconds.
        self.sysctl("ipv6/conf/default/accept_dad", 0)
        self.sysctl("ipv4/tcp_no_metrics_save", 1)

    def run(self, command: str) -> str:
        """Run a command inside, without a shell; return its output or raise ``ConfigError``."""
        with inside(self.path):
            done = subprocess.run(shlex.split(command), capture_output=True, text=True, check=False)
        if done.returncode:
            raise ConfigError(f"`{command}` has failed in the lab: {done.stderr or done.stdout}")
        return done.stdout

    def sysctl(self, name: str, value: int) -> None:
        """Set one of this namespace's own values below /proc/sys/net."""
        with inside(self.path):
            Path("/proc/sys/net", name).write_text(str(value))

    def close(self) -> None:
        """Release the namespace; it ends with its last process."""
        os.close(self._descriptor)


class LabMachine(LabNamespace):
    """A host or a server, whose ``eth0`` leads to the router."""

    def __init__(self, number: int) -> None:
        super().__init__()
        self.ipv4 = f"10.77.{number}.2"
        self.ipv6 = f"fd77:{number}::2"
        self.gateway_ipv4 = f"10.77.{number}.1"
        self.gateway_ipv6 = f"fd77:{number}::1"
        self.router_interface = f"port{number}"


class Lab:
    """One host and 1 to 254 servers, each in a subnet of its own with an MTU of 1500."""

    def __init__(self, servers: int = 1) -> None:
        for program, package in _PACKAGES.items():
            if not shutil.which(program):
                raise LabUnavailableError(f"no {program} on the search path; install {package}")
        with ExitStack() as undo:
            self._router_lifetime = undo.enter_context(ExitStack())
            numbers = range(1, servers + 2)
            self.machines = [undo.enter_context(closing(LabMachine(n))) for n in numbers]
            self.host = self.machines[0]
            self.servers = self.machines[1:]
            self._install_router()
            self._undo = undo.pop_all()

    def _install_router(self) -> None:
        self.router = self._router_lifetime.enter_context(closing(LabNamespace()))
        self.router.sysctl("ipv4/ip_forward", 1)
        self.router.sysctl("ipv6/conf/all/forwarding", 1)
        for machine in self.machines:
            self._plug_in(machine)

    def _plug_in(self, machine: LabMachine) -> None:
        port = machine.router_interface
        self.router.run(
            f"ip link add {port} {CABLES} type veth peer name eth0 {CABLES} netns {machine.path}"
        )
        self.router.run(f"ip link set {port} up")
        machine.run("ip link set eth0 up")
        for address, gateway, prefix_bits in (
            (machine.ipv4, machine.gateway_ipv4, 24),
            (machine.ipv6, machine.gateway_ipv6, 64),
        ):
            self.router.run(f"ip address add {gateway}/{prefix_bits} dev {port}")
            machine.run(f"ip address add {address}/{prefix_bits} dev eth0")
            # CUBIC is Linux's default, whatever this machine has chosen.
            machine.run(f"ip route add default via {gateway} congctl cubic")

    def add_rule(self, hook: str, rule: str) -> None:
        """Append a rule of nftables at the router: "forward" filters, the other hooks do NAT."""
        kind = "filter" if hook == "forward" else "nat"
        chain = f"chain {hook} {{ type {kind} hook {hook} priority 0; {rule}; }}"
        self.router.run(f"nft 'table ip lab {{ {chain}; }}'")

    def clear_rules(self) -> None:
        """Remove all rules of ``add_rule``."""
        self.router.run("nft flush ruleset")

    def send_single_packets(self) -> None:
        """Turn segmentation offload off. With it, bundles of 64 KiB cross the router."""
        for machine in self.machines:
            machine.run("ethtool -K eth0 tso off tx-udp-segmentation off")

    def rewire(self) -> None:
        """Restore the first rules, interfaces and routes. Processes keep running.

        The router is replaced, because conntrack's NAT entries outlive their rules.
        """
        for machine in self.machines:
            machine.run(f"ip link delete {CABLES}")
        self._router_lifetime.close()
        self._install_router()

    def close(self) -> None:
        """Release all namespaces."""
        self._undo.close()
