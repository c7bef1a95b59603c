"""The options by which every command names its agent: TARGET, --config and --tls-directory."""

from __future__ import annotations

from dataclasses import dataclass
from functools import wraps
from pathlib import Path
from typing import Any

import click

from host_driver.fallback.members import is_cluster
from kvlane.base.settings.config import parse_endpoint
from kvlane.errors import ConfigError
from kvlane.limits import DEFAULT_CONTROL_PORT
from kvlane_tools.command_line import options
from kvlane_tools.command_line.agent_file import AgentFile
from kvlane_tools.command_line.overrides import Command, Flags

DEFAULT_TARGET = f"127.0.0.1:{DEFAULT_CONTROL_PORT}"

_OWN_ADDRESS = {"0.0.0.0": "127.0.0.1", "::": "::1"}
"""The loopback address for each wildcard address."""

config_option = click.option(
    "--config",
    "path",
    type=options.FILE,
    help="The agent's YAML file, which gives the defaults of TARGET and --tls-directory.  "
    "[default: KVLANE_CONFIG, changed by KVLANE_SET]",
)
_target_option = click.option(
    "--target",
    "option",
    metavar="TARGET",
    help=f"An agent's control plane.  [default: {DEFAULT_TARGET}]",
)


@dataclass(frozen=True, slots=True)
class NamedAgent:
    """An agent as the user has named it."""

    target: str | None
    path: Path | None
    """The file of ``--config``."""
    tls_directory: str
    flags: Flags | None = None

    @property
    def file(self) -> AgentFile:
        """The agent's settings, which the environment may give."""
        return AgentFile.of(self.path, self.flags)

    def access(self) -> tuple[str, str]:
        """Return the address and the TLS directory; the file gives those that no option does."""
        file, target, tls_directory = self.file, self.target, self.tls_directory
        if self.path is not None:
            config = file.load()
            listen, own = config.control.listen, config.security.tls_directory
        else:  # during an upgrade, a pod's file may already be that of its successor
            listen = target or file.text_of("control", "listen") or DEFAULT_TARGET
            own = tls_directory or file.text_of("security", "tls_directory") or ""
        if target is None:
            target = _address_in(file.origin, listen)
        if is_cluster(target):
            raise ConfigError(
                f"{target!r} is a cluster, but a command asks one node; name its host:port"
            )
        parse_endpoint(target)
        return target, tls_directory or own


def _address_in(origin: str, listen: str) -> str:
    if parse_endpoint(listen)[1] == 0:
        raise ConfigError(f"{origin}: control.listen takes any free port; name the TARGET too")
    return local_address(listen)


def local_address(listen: str) -> str:
    """Return the address at which this machine reaches a listener of its own."""
    host, port = parse_endpoint(listen)
    host = _OWN_ADDRESS.get(host, host)
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"


def names_agent(function: Command, *, has_argument: bool = True) -> Command:
    """Add the options, and pass them unchecked as ``agent``, a ``NamedAgent``."""

    @wraps(function)
    def command(option: str | None, path: Path | None, tls_directory: str, **others: Any) -> None:
        target = others.pop("target", None)
        if target is None:
            target = _take_misplaced_target(others)
        if None not in (option, target) and option != target:
            raise click.UsageError("TARGET and --target name two agents; give one of them")
        agent = NamedAgent(option if target is None else target, path, tls_directory)
        function(agent=agent, **others)

    if has_argument:  # click lists parameters in the opposite order
        last = click.Argument(["target"], required=False)
        vars(command).setdefault("__click_params__", []).insert(0, last)
    return _target_option(config_option(options.tls_directory(command)))


def _take_misplaced_target(arguments: dict[str, Any]) -> str | None:
    """Take back an address that click has given to an optional argument before TARGET.

    Such an argument, as the ID of a backup, must never contain a colon.
    """
    for each in click.get_current_context().command.params:
        is_optional = isinstance(each, click.Argument) and not each.required
        if is_optional and ":" in arguments.get(each.name or "", ""):
            target: str = arguments[str(each.name)]
            arguments[str(each.name)] = each.default
            return target
    return None


def reaches_agent(function: Command, *, has_argument: bool = True) -> Command:
    """Add the options, and pass the ``target`` and the ``tls_directory`` that they stand for."""

    @wraps(function)
    def command(agent: NamedAgent, **others: Any) -> None:
        target, tls_directory = agent.access()
        function(target=target, tls_directory=tls_directory, **others)

    return names_agent(command, has_argument=has_argument)
