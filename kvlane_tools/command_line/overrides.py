"""The flags that override single settings of an agent: short names, ``--trust`` and ``--set``."""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field, replace
from functools import wraps
from typing import TYPE_CHECKING, Any

import click

from host_driver.short_names import NIC_SECTION, SHORT_NAMES, short_value
from kvlane.base.settings.config import BYTES, Setting, declaration, load_mapping, split_name
from kvlane.base.text.yaml_text import parse_yaml
from kvlane.errors import ConfigError

if TYPE_CHECKING:
    from dpu_agent.config import AgentConfig

Command = Callable[..., None]
AGENT_FLAGS = ("listen", "capacity", "block_bytes", "nvme", "nvme_capacity", "metrics")
"""The short names that ``agent``, ``doctor`` and ``config show`` take."""
_PATHS = {**SHORT_NAMES, "nvmeof": "nvmeof.listen"}


def agent_type() -> type[AgentConfig]:
    """Return the class of an agent's settings, which is slow to import."""
    from dpu_agent.config import AgentConfig

    return AgentConfig


@dataclass(frozen=True, slots=True)
class Flags:
    """The settings of a command line."""

    short: Mapping[str, object] = field(default_factory=dict)
    settings: tuple[str, ...] = ()
    networks: tuple[str, ...] = ()

    def put_into(self, sections: dict[str, Any]) -> None:
        """Apply the short names, and then ``--set``."""
        for name, value in self.short.items():
            put_setting(sections, _PATHS[name], short_value(name, value))
        add_settings(sections, self.settings)

    def behind(self, error: str) -> str | None:
        """Return the flag that has given the setting with which an error's text begins."""
        given: list[tuple[str, str]] = [(_PATHS[name], _flag_of(name)) for name in self.short]
        given += [(text.partition("=")[0], "--set") for text in self.settings]
        for path, flag in reversed(given):
            if re.match(rf"{re.escape(path)}\b", error):
                return flag
        return None


def _flag_of(short_name: str) -> str:
    return f"--{short_name.replace('_', '-')}"


def _short_option(short_name: str, nic: type | None) -> Callable[[Command], Command]:
    """Build the flag for a short name from the declaration of its setting."""
    section, _, name = (path := _PATHS[short_name]).rpartition(".")
    owner = nic if section == NIC_SECTION else declaration(agent_type(), section).default
    about = Setting.of(declared := declaration(owner, name))
    return click.option(
        _flag_of(short_name),
        type=str if about.unit == BYTES else type(declared.default),
        help=f"{about.doc} {about.facts(declared.default)}  [{path}]",
    )


def setting_flags(
    function: Command, names: Iterable[str] = AGENT_FLAGS, nic: type | None = None
) -> Command:
    """Add the options, and pass them as ``flags``. ``nic`` declares ``device.options``."""

    @click.option(
        "--trust",
        "networks",
        multiple=True,
        metavar="NETWORK",
        help="Serve the hosts of an address or network, such as 10.0.0.0/24, without TLS; adds to "
        "security.trusted_networks.",
    )
    @click.option(
        "--set",
        "settings",
        multiple=True,
        metavar="SECTION.NAME=VALUE",
        help="Any setting of the agent's file, such as nvme.prefetch=next_turn or "
        "tenants.NAME.share=0.5; `kvlane config show` lists them. Overrides the flags above.",
    )
    @wraps(function)
    def command(settings: tuple[str, ...], networks: tuple[str, ...], **others: Any) -> None:
        short = {name: value for name in names if (value := others.pop(name)) is not None}
        function(flags=Flags(short, settings, networks), **others)

    decorated: Command = command
    for name in reversed([*names]):
        decorated = _short_option(name, nic)(decorated)
    return decorated


def trusting(config: AgentConfig, networks: Iterable[str]) -> AgentConfig:
    """Add the networks of ``--trust`` to those of the settings."""
    added = [each.strip() for text in networks for each in text.split(",")]
    listed = {"trusted_networks": [*config.security.trusted_networks, *added]}
    checked = load_mapping(type(config.security), listed, "--trust").trusted_networks
    return replace(config, security=replace(config.security, trusted_networks=checked))


def add_settings(mapping: dict[str, Any], settings: Iterable[str], option: str = "--set") -> None:
    """Put an agent's settings of the form ``section.name=value`` into a mapping of sections."""
    for text in settings:
        path, equals, written = text.partition("=")
        if not equals or not all(path.partition(".")):
            raise ConfigError(
                f"{option} {text}: write SECTION.NAME=VALUE, as in store.policy=reuse"
            )
        value = parse_yaml(written, f"{option} {path}: invalid YAML value")
        put_setting(mapping, path, value, agent_type())


def put_setting(mapping: dict[str, Any], path: str, value: object, cls: type | None = None) -> None:
    """Put a value at its dotted path; ``cls`` tells which names may contain dots."""
    *sections, name = split_name(cls, path, value)
    for section in sections:
        inner = mapping.get(section)
        mapping[section] = dict(inner) if isinstance(inner, dict) else {}  # YAML may share it
        mapping = mapping[section]
    mapping[name] = value
