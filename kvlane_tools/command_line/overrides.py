"""The options ``--set`` and ``--trust``, which override single settings of an agent."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import replace
from typing import TYPE_CHECKING, Any

import click

from kvlane.base.settings.config import load_mapping
from kvlane.base.text.yaml_text import parse_yaml
from kvlane.errors import ConfigError

if TYPE_CHECKING:
    from dpu_agent.config import AgentConfig

trust_option = click.option(
    "--trust",
    "networks",
    multiple=True,
    metavar="NETWORK",
    help="Serve the hosts of an address or network, such as 10.0.0.0/24, without TLS; adds to "
    "security.trusted_networks.",
)


def trusting(config: AgentConfig, networks: Iterable[str]) -> AgentConfig:
    """Add the networks of ``--trust`` to those of the settings."""
    added = [each.strip() for text in networks for each in text.split(",")]
    listed = {"trusted_networks": [*config.security.trusted_networks, *added]}
    checked = load_mapping(type(config.security), listed, "--trust").trusted_networks
    return replace(config, security=replace(config.security, trusted_networks=checked))


def add_settings(mapping: dict[str, Any], settings: Iterable[str], option: str = "--set") -> None:
    """Put settings of the form ``section.name=value`` into a mapping of sections."""
    for text in settings:
        path, equals, value = text.partition("=")
        if not equals or not all(path.partition(".")):
            raise ConfigError(
                f"{option} {text}: write SECTION.NAME=VALUE, as in store.policy=reuse"
            )
        put_setting(mapping, path, parse_yaml(value, f"{option} {path}: invalid YAML value"))


def put_setting(mapping: dict[str, Any], path: str, value: object) -> None:
    """Put a value at its dotted path."""
    # The NAME in tenants.NAME and cluster.shared.quotas.NAME may contain dots.
    *sections, name = path.split(".", 1 if path.startswith("tenants.") else 3)
    for section in sections:
        inner = mapping.get(section)
        mapping[section] = dict(inner) if isinstance(inner, dict) else {}  # YAML may share it
        mapping = mapping[section]
    mapping[name] = value
