"""Short names of the agent's settings, for ``emulated:?name=`` and ``kvlane emulate --name``."""

from __future__ import annotations

from dataclasses import dataclass, field, fields
from typing import Any

from kvlane.base.settings import agent_settings
from kvlane.base.settings.config import Setting, declaration, render, setting
from kvlane.base.text.yaml_text import parse_yaml
from kvlane.errors import ConfigError

NIC_SECTION = "device.options"
PRIVATE_PRESET = {
    "store.capacity_bytes": 256 << 20,
    "nvme.write_out_ms": 3_000,
}
"""Values that a private agent is started with unless its target sets them. It shares a machine with
its owner, so it is smaller than a standalone agent and stops sooner."""
_SECTIONS = {
    "store": agent_settings.StoreConfig,
    "hbm": agent_settings.HbmConfig,
    "nvme": agent_settings.NvmeConfig,
    "data": agent_settings.DataConfig,
    "metrics": agent_settings.MetricsConfig,
    NIC_SECTION: agent_settings.SharedNicOptions,
}


def _short_for(path: str) -> Any:
    """Declare a field with the default, description and limits of the setting at ``path``."""
    section, _, name = path.rpartition(".")
    declared = declaration(_SECTIONS[section], name)
    default = PRIVATE_PRESET.get(path, declared.default)
    return field(default=default, metadata={**declared.metadata, "path": path})


@dataclass(frozen=True, slots=True)
class EmulatedOptions:
    """Settings that follow ``emulated:?`` in a target, as ``name=value`` joined by ``&``.

    A target takes these short names and the full names of the agent's file, as ``store.policy``.
    """

    capacity: int = _short_for("store.capacity_bytes")
    block_bytes: int = _short_for("store.block_bytes")
    link: str = _short_for("device.options.link")
    batching: str = _short_for("device.options.batching")
    spin_us: int = _short_for("data.spin_us")
    workers: int = _short_for("data.workers")
    channels: int = _short_for("device.options.channels")
    policy: str = _short_for("store.policy")
    hbm: int = _short_for("hbm.capacity_bytes")
    hbm_policy: str = _short_for("hbm.policy")
    nvme: str = _short_for("nvme.directories")
    nvme_capacity: int = _short_for("nvme.capacity_bytes")
    nvme_segment: int = _short_for("nvme.segment_bytes")
    nvme_policy: str = _short_for("nvme.policy")
    nvme_write_out_ms: int = _short_for("nvme.write_out_ms")
    metrics: str = _short_for("metrics.listen")
    faults: str = _short_for("device.options.faults")
    seed: int = _short_for("device.options.seed")
    settings: tuple[str, ...] = setting((), "Other settings as SECTION.NAME=VALUE, like --set.")
    switch: str = _short_for("device.options.switch")

    def validate(self) -> None:
        """Raise ``ConfigError`` for a negative seed, or a limit below the shortest allowed."""
        agent_settings.check_block_bytes(self.block_bytes)
        if self.seed < 0:
            raise ConfigError(f"seed: {self.seed} is out of range; expected at least 0")


EmulatedOptions.__doc__ = f"{EmulatedOptions.__doc__}\n\n{render(EmulatedOptions())}"

FIELD_OF = {f.metadata["path"]: f.name for f in fields(EmulatedOptions) if "path" in f.metadata}
"""The field of ``EmulatedOptions`` for each full name that has one."""
SHORT_NAMES = {
    "listen": "control.listen",
    "data_listen": "device.options.listen",
    "mtu": "device.options.mtu_bytes",
    **{name: path for path, name in FIELD_OF.items()},
}
"""The full name for each short name."""


def short_value(name: str, value: object) -> object:
    """Read the value of a short name, which is plain unless it is a list for several values."""
    is_bracketed = isinstance(value, str) and value.startswith("[") and value.endswith("]")
    is_field = name in FIELD_OF.values()
    if is_bracketed and is_field and Setting.of(declaration(EmulatedOptions, name)).separator:
        return parse_yaml(str(value), name)
    return value
