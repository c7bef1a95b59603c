"""The settings that all engines take, and their parsing."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field, fields, replace
from numbers import Real
from pathlib import Path
from typing import Any, ClassVar

from host_driver.config import DriverConfig
from host_driver.integrations.agent_link import DEFAULT_DEADLINE_MS
from kvlane.base.text.listed_values import joined
from kvlane.base.text.saved_files import cause_of, read_text
from kvlane.errors import ConfigError

_OF_DRIVER = ("pipeline", "tls_directory", "data_path", "service_class", "verify_checksums")
"""Fields of the driver that may also stand beside ``driver``."""
_WITH_SEVERAL_VALUES = ("target", "pipeline")
"""Texts that may be given as lists."""


@dataclass(frozen=True, slots=True, kw_only=True)
class EngineSettings:
    """Base of an engine's settings. An invalid or unknown one raises ``ConfigError``."""

    OPTION: ClassVar[str]
    """The engine's option that holds the settings, for error messages."""
    POSITIVE: ClassVar[tuple[str, ...]] = ("deadline_ms",)
    SWITCHES: ClassVar[tuple[str, ...]] = ()
    FOR_ENGINE: ClassVar[tuple[str, ...]] = ()
    """Names in that option that the engine reads itself."""
    DRIVER: ClassVar[Mapping[str, Any]] = {}
    """Fields of the driver that have other defaults with this engine."""

    target: str = ""
    """The agent's control plane, ``host:port``."""
    salt: str = field(default="", repr=False)
    """The tenant's secret. Only engines with the same salt find each other's blocks."""
    salt_file: str = ""
    """A file with the salt, which keeps it out of the engine's log and command line."""
    weights_version: str = ""
    """A name for the weights. Change it when they change in a way that kvlane cannot see."""
    deadline_ms: int = DEFAULT_DEADLINE_MS
    """Timeout of one call to the agent."""
    pipeline: str = ""
    """Steps that the agent applies to stored blocks, such as ``"int8,aes-256-gcm"``."""
    tenant: str = ""
    """Puts ``TENANT/`` before the namespace's name, so that a policy can tell tenants apart."""
    tls_directory: str = ""
    """A directory with ca.pem, cert.pem and key.pem, which turns mutual TLS on."""
    data_path: str = ""
    """With TLS, "plain" turns the encryption of packets off."""
    service_class: str = ""
    """One of "realtime", "batch" and "background"."""
    verify_checksums: bool | None = None
    """Check each block's CRC-32 on store and on retrieve."""
    driver: DriverConfig = field(default_factory=DriverConfig)

    def __post_init__(self) -> None:
        for name in _WITH_SEVERAL_VALUES:
            object.__setattr__(self, name, joined(getattr(self, name), name))
        if not self.target:
            raise ConfigError(f'{self.OPTION} needs "target": the agent\'s "host:port"')
        if not isinstance(self.salt, str):
            raise ConfigError("salt must be a text; put it in quotes")
        if self.salt_file != "":
            if self.salt:
                raise ConfigError("salt and salt_file are both set; keep only salt_file")
            object.__setattr__(self, "salt", _read_salt(self.salt_file))
        for name in self.POSITIVE:
            if not isinstance(value := getattr(self, name), Real) or not float(value) > 0:
                raise ConfigError(f"{name} must be positive, not {value!r}")
        for name in self.SWITCHES:
            if not isinstance(value := getattr(self, name), bool):
                raise ConfigError(f"{name} is {value!r}; write true or false, without quotes")
        beside, usual = _given({name: getattr(self, name) for name in _OF_DRIVER}), DriverConfig()
        for name, value in beside.items():
            inside = getattr(self.driver, name)
            if inside != getattr(usual, name) and str(inside) != str(value):  # one may be a Path
                raise ConfigError(
                    f"{name} is {value!r}, but the driver's is {inside!r}; set only one"
                )
        object.__setattr__(self, "driver", replace(self.driver, **beside))

    @classmethod
    def from_mapping[T: EngineSettings](cls: type[T], values: Mapping[str, Any]) -> T:
        """Parse the option's values, in which ``driver`` may be a mapping too."""
        ours = {name: value for name, value in values.items() if name not in cls.FOR_ENGINE}
        _require_known(ours, cls, cls.OPTION)
        if not isinstance(driver := ours.get("driver", {}), DriverConfig):
            _require_known(driver, DriverConfig, f"driver of {cls.OPTION}")
            if "operation_timeout_ms" in driver:
                raise ConfigError(f"{cls.OPTION} cannot set operation_timeout_ms; use deadline_ms")
            # All at once, since data_path is valid only together with tls_directory.
            ours["driver"] = DriverConfig(**{**cls.DRIVER, **_given(ours), **driver})
        return cls(**ours)


def _read_salt(path: object) -> str:
    """Return a file's text without the space around it. Errors omit the path: it may be a salt."""
    if not isinstance(path, str | Path):
        raise ConfigError("salt_file must be a path; put it in quotes")
    try:
        salt = read_text(Path(path).absolute()).strip()
    except (OSError, ValueError) as error:
        raise ConfigError(
            f"salt_file cannot be read ({cause_of(error)}); "
            f"name a text file that each of the engine's processes can read"
        ) from None
    if not salt:
        raise ConfigError("salt_file is empty; fill it, as with `openssl rand -hex 16 > FILE`")
    return salt


def _given(values: Mapping[str, Any]) -> dict[str, Any]:
    return {name: values[name] for name in _OF_DRIVER if values.get(name) not in (None, "")}


def _require_known(values: object, kind: type[Any], place: str) -> None:
    if not isinstance(values, Mapping):
        raise ConfigError(f'{place} is {values!r}; write a mapping, as {{"name": value}}')
    known = {entry.name for entry in fields(kind)}
    for name in values:
        if name not in known:
            raise ConfigError(f"{place} has no {name!r}, only {', '.join(sorted(known))}")
