"""The command-line options that describe emulated devices."""

from __future__ import annotations

import dataclasses
from collections.abc import Callable
from typing import Any

import click

from emulator.devices.config import FabricConfig
from kvlane.base.settings.config import load_file, load_mapping

_OPTIONS = (
    click.option("--devices", type=int, help="Number of devices; 1 by default."),
    click.option(
        "--mtu",
        "mtu_bytes",
        type=int,
        help="Largest path MTU; by default the largest that fits the link.",
    ),
    click.option(
        "--memlock",
        "memlock_bytes",
        metavar="SIZE|unlimited",
        help="Most memory that a process of `kvlane run` may register; unlimited by default.",
    ),
    click.option(
        "--like",
        help="Device to behave like: soft-roce (the default), the stricter connectx, or "
        "bluefield-3 with its engines.",
    ),
    click.option(
        "--key-import", help="Form of a bluefield-3's keys: plaintext (the default) or wrapped."
    ),
    click.option("--link-layer", help="Kind of port: ethernet (the default) or infiniband."),
    click.option("--networks", help="Network of each device, such as a,a,b; one by default."),
    click.option("--link", help="Link for packets: udp (the default), or raw for standard RoCEv2."),
    click.option("--interface", help="Interface of the raw link, such as eth0."),
    click.option(
        "--listen", help="Address and UDP port of the first device; 127.0.0.1:0 by default."
    ),
    click.option("--addressing", help="Kind of GID: virtual (the default) or ipv4."),
    click.option(
        "--congestion-bps",
        type=int,
        help="Line rate for congestion control; 0, the default, is none.",
    ),
    click.option("--dcqcn", help="Its parameters: default, tuned, or NAME=VALUE,..."),
    click.option("--switch", help="Address of a `kvlane fabric switch` to attach to."),
    click.option("--faults", help="Faults of packets and devices, such as drop=0.01,port_down@2s."),
    click.option("--seed", type=int, help="Seed of the faults; random by default."),
    click.option(
        "--sanitize",
        is_flag=True,
        default=None,
        help="Check each buffer from post to poll, and provoke data races.",
    ),
    click.option(
        "--ignore",
        multiple=True,
        metavar="KIND[:PATTERN]",
        help="Silence a kind of finding, or * for all, perhaps only at a place. Repeatable.",
    ),
    click.option("--pcap", help="File for all packets, for Wireshark."),
    click.option("--trace", help="File for all events, one JSON object a line."),
    click.option(
        "--config",
        "config_file",
        help="YAML file for the options above, with mtu_bytes and memlock_bytes.",
    ),
)


def fabric_options[F: Callable[..., Any]](command: F) -> F:
    """Add the options to a click command."""
    for option in reversed(_OPTIONS):
        command = option(command)
    return command


def fabric_config(config_file: str | None, options: dict[str, Any]) -> FabricConfig:
    """Load the file's settings, and override them with the options; ``--ignore`` adds rules."""
    given = {name: value for name, value in options.items() if value is not None}
    base = load_file(FabricConfig, config_file) if config_file else FabricConfig()
    merged = {**dataclasses.asdict(base), **given}
    merged["ignore"] = ",".join(filter(None, (base.ignore, *given.get("ignore", ()))))
    return load_mapping(FabricConfig, merged, "command line")
