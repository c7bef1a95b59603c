"""The impairments of the lab: delay, loss, a bottleneck and small socket buffers."""

from __future__ import annotations

import subprocess
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path

from emulator.ibverbs.cached_folder import cached_folder
from kvlane.errors import ConfigError
from kvlane.kernels.jit.origin import digest_of
from kvlane_tools.bench.lab import UNPRIVILEGED, Lab, inside
from kvlane_tools.bench.peers.processes import dying_with_us

Impairment = Callable[[Lab, ExitStack], None]
"""Changes all links of a lab in both directions; the stack ends what it has started."""


def delay(lab: Lab, undo: ExitStack, round_trip_us: int = 1000) -> None:
    """Add this time to each round trip."""
    command = dying_with_us([str(_built("delay_line")), "line", str(round_trip_us // 2)])
    with inside(lab.router.path):
        line = undo.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
    undo.callback(line.kill)
    assert line.stdout is not None
    if not line.stdout.readline():
        raise ConfigError("the delay line has no device; give this machine /dev/net/tun")
    for interface in ("all", "line", *(machine.router_interface for machine in lab.machines)):
        lab.router.sysctl(f"ipv4/conf/{interface}/rp_filter", 0)
    lab.router.run("ip link set line up txqueuelen 20000")
    lab.router.run("ip route add default dev line table 100")
    for machine in lab.machines:
        lab.router.run(f"ip rule add iif {machine.router_interface} lookup 100")


def loss(lab: Lab, _undo: ExitStack) -> None:
    """Drop 1 % of the packets at random."""
    lab.send_single_packets()
    lab.add_rule("forward", "numgen random mod 100 < 1 drop")


def bottleneck(lab: Lab, _undo: ExitStack) -> None:
    """Limit the rate to 1 Gbit/s, with a queue of 256 KiB."""
    for machine in lab.machines:
        port = machine.router_interface
        lab.router.run(f"tc qdisc add dev {port} root tbf rate 1gbit burst 70kb limit 256kb")


def confined() -> tuple[str, ...]:
    """Return the prefix of a command without capabilities and with small socket buffers."""
    library = _built("small_buffers", "-shared", "-fPIC")
    return (*UNPRIVILEGED, "env", f"LD_PRELOAD={library}")


def _built(name: str, *flags: str) -> Path:
    """Return a program or library of the folder ``c``. It is compiled at first use."""
    source = Path(__file__).with_name("c") / f"{name}.c"

    def build(folder: Path) -> None:
        folder.mkdir()
        command = ["cc", "-O2", "-D_GNU_SOURCE", *flags, str(source), "-o", str(folder / name)]
        try:
            subprocess.run(command, check=True)
        except (OSError, subprocess.CalledProcessError) as error:
            raise ConfigError(f"{source.name} cannot be compiled; install gcc") from error

    return cached_folder(f"network-{digest_of(flags, [source.read_bytes()])}", build) / name
