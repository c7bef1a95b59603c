"""``kvlane emulate``: run an agent on an emulated SmartNIC."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import replace
from typing import Any

import click

from dpu_agent.config import AgentConfig
from emulator.nic.options import NicOptions
from host_driver.short_names import NIC_SECTION, SHORT_NAMES, short_value
from kvlane.base.settings.config import BYTES, Setting, declaration, load_mapping
from kvlane.transport.verbs.transports import TCP, UDP
from kvlane_tools.command_line.agent import run_command
from kvlane_tools.command_line.launch import Launch, launch_options
from kvlane_tools.command_line.overrides import add_settings, put_setting, trust_option, trusting


def _flag(short_name: str, path: str) -> click.Option:
    """Build the flag for a short name from the declaration of its setting."""
    section, _, name = path.rpartition(".")
    declared = declaration(
        NicOptions if section == NIC_SECTION else getattr(AgentConfig(), section), name
    )
    about = Setting.of(declared)
    return click.Option(
        [f"--{short_name.replace('_', '-')}"],
        type=str if about.unit == BYTES else type(declared.default),
        help=f"{about.doc} {about.facts(declared.default)}  [{path}]",
    )


@click.command(params=[_flag(name, path) for name, path in SHORT_NAMES.items()])
@click.option(
    "--nvmeof",
    multiple=True,
    metavar="URL",
    help="Be an NVMe over Fabrics target at tcp://IP:PORT or rdma://IP:PORT.  [nvmeof.listen]",
)
@trust_option
@click.option(
    "--set",
    "settings",
    multiple=True,
    metavar="SECTION.NAME=VALUE",
    help="Any setting of the agent's file, such as nvme.prefetch=next_turn or "
    "'tenants.NAME={share: 0.5}'; `kvlane config show` lists them. Overrides the flags above.",
)
@launch_options
def emulate(launch: Launch, **flags: Any) -> None:
    """Serve a block store to hosts over an emulated RDMA NIC; no hardware, no root.

    A host that its packets cannot reach gets TCP, unless a link, faults, a capture or a switch is
    named.
    """
    run_command(
        lambda: _preferring_udp(config_of(flags)),
        announce=launch.announce,
        stop_at_stdin_eof=launch.ends_with_stdin,
    )


def config_of(flags: Mapping[str, Any]) -> AgentConfig:
    """Build the agent's configuration from the parsed options of ``emulate``."""
    mapping: dict[str, Any] = {}
    for name, path in SHORT_NAMES.items():
        if flags[name] is not None:
            put_setting(mapping, path, short_value(name, flags[name]))
    if flags.get("nvmeof"):
        put_setting(mapping, "nvmeof.listen", ",".join(flags["nvmeof"]))
    add_settings(mapping, flags["settings"])
    return trusting(load_mapping(AgentConfig, mapping, "command line"), flags.get("networks", ()))


def _preferring_udp(config: AgentConfig) -> AgentConfig:
    device = config.device
    if device.transports or device.verbs != "emulator" or TCP not in config.transports():
        return config
    config = replace(config, device=replace(device, transports=(UDP, TCP)))
    config.validate()
    return config
