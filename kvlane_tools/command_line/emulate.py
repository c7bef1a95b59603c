"""``kvlane emulate``: run an agent on an emulated SmartNIC."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import click

from dpu_agent.config import AgentConfig
from emulator.nic.options import NicOptions
from host_driver.short_names import SHORT_NAMES
from kvlane.transport.verbs.transports import TCP, UDP
from kvlane_tools.command_line.agent import run_command
from kvlane_tools.command_line.agent_file import AgentFile
from kvlane_tools.command_line.launch import Launch, launch_options
from kvlane_tools.command_line.overrides import Flags, setting_flags


@click.command()
@click.option(
    "--nvmeof",
    multiple=True,
    metavar="URL",
    help="Be an NVMe over Fabrics target at tcp://IP:PORT or rdma://IP:PORT.  [nvmeof.listen]",
)
@partial(setting_flags, names=SHORT_NAMES, nic=NicOptions)
@launch_options
def emulate(launch: Launch, flags: Flags, nvmeof: tuple[str, ...]) -> None:
    """Serve a block store to hosts over an emulated RDMA NIC; no hardware, no root.

    A host that its packets cannot reach gets TCP, unless a link, faults, a capture or a switch is
    named.
    """
    if nvmeof:
        flags = replace(flags, short={**flags.short, "nvmeof": ",".join(nvmeof)})
    run_command(
        lambda: _preferring_udp(AgentFile(flags=flags).load()),
        announce=launch.announce,
        stop_at_stdin_eof=launch.ends_with_stdin,
    )


def _preferring_udp(config: AgentConfig) -> AgentConfig:
    device = config.device
    if device.transports or device.verbs != "emulator" or TCP not in config.transports():
        return config
    config = replace(config, device=replace(device, transports=(UDP, TCP)))
    config.validate()
    return config
