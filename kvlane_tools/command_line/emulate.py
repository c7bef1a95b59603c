"""``kvlane emulate``: run an agent on an emulated SmartNIC."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any

import click

from dpu_agent.config import AgentConfig
from dpu_agent.runtime.process import Ready
from emulator.nic.options import NicOptions
from kvlane.settings.config import BYTES, Setting, declaration, load_mapping
from kvlane.settings.short_names import NIC_SECTION, SHORT_NAMES, short_value
from kvlane_tools.command_line.agent import log_ready, run_command
from kvlane_tools.command_line.overrides import add_settings, put_setting
from kvlane_tools.owner import end_with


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
@click.option(
    "--set",
    "settings",
    multiple=True,
    metavar="SECTION.NAME=VALUE",
    help="Any setting of the agent's file, such as nvme.prefetch=next_turn or "
    "'tenants.NAME={share: 0.5}'; `kvlane config show` lists them. Overrides the flags above.",
)
@click.option("--ready-json", is_flag=True, help="Print one JSON line when ready to serve.")
@click.option("--exit-on-stdin-eof", is_flag=True, help="Exit when standard input is closed.")
@click.option("--owner-fd", type=int, hidden=True, help="Exit with the process of this pidfd.")
def emulate(ready_json: bool, exit_on_stdin_eof: bool, owner_fd: int | None, **flags: Any) -> None:
    """Serve a block store to hosts over an emulated RDMA NIC; no hardware, no root."""
    if owner_fd is not None:
        end_with(owner_fd)
    announce = _print_json if ready_json else log_ready
    run_command(lambda: config_of(flags), announce=announce, stop_at_stdin_eof=exit_on_stdin_eof)


def config_of(flags: Mapping[str, Any]) -> AgentConfig:
    """Build the agent's configuration from the parsed options of ``emulate``."""
    mapping: dict[str, Any] = {}
    for name, path in SHORT_NAMES.items():
        if flags[name] is not None:
            put_setting(mapping, path, short_value(name, flags[name]))
    if flags.get("nvmeof"):
        put_setting(mapping, "nvmeof.listen", ",".join(flags["nvmeof"]))
    add_settings(mapping, flags["settings"])
    return load_mapping(AgentConfig, mapping, "command line")


def _print_json(ready: Ready) -> None:
    line = {"control": ready.control, "boot_id": ready.boot_id.hex(), "device": ready.device}
    optional = {"metrics": ready.metrics, "cluster": ready.cluster}
    optional["nvmeof"] = ",".join(ready.nvmeof)
    click.echo(json.dumps(line | {name: address for name, address in optional.items() if address}))
