"""Arguments of ``connect`` and ``connect_sync``, checked before anything is opened."""

from __future__ import annotations

import re
from typing import NamedTuple

from host_driver.config import DriverConfig
from kvlane.base.text.listed_values import joined
from kvlane.errors import ConfigError
from kvlane.keys import root_key
from kvlane.namespace import Namespace


class Attachment(NamedTuple):
    """The checked arguments of a connection."""

    target: str
    namespace: Namespace
    root: bytes
    """The root of the keys of this namespace and tenant."""
    config: DriverConfig


def read_arguments(target: object, namespace: object, salt: object, config: object) -> Attachment:
    """Check the arguments and fill in defaults; ``ConfigError`` says what to pass instead."""
    target = joined(target, "target")
    if not isinstance(target, str):
        raise ConfigError(f"target is {target!r}; pass text, such as 'dpu.example:50057'")
    if re.fullmatch(r"\s*emulated(\?.*)?\s*", target, re.IGNORECASE):
        raise ConfigError(f"target {target!r} lacks a colon; write 'emulated:' for a private agent")
    described = Namespace() if namespace is None else namespace
    if not isinstance(described, Namespace):
        meant = _as_arguments(described)
        raise ConfigError(f"namespace is {described!r}; pass host_driver.Namespace({meant})")
    if isinstance(salt, str) or not isinstance(salt, bytes | bytearray | memoryview):
        raise ConfigError(f"salt is a {type(salt).__name__}; pass bytes, such as text.encode()")
    settings = DriverConfig() if config is None else config
    if not isinstance(settings, DriverConfig):
        meant = _as_arguments(settings)
        raise ConfigError(f"config is {settings!r}; pass host_driver.DriverConfig({meant})")
    return Attachment(target, described, root_key(described, bytes(salt)), settings)


def _as_arguments(value: object) -> str:
    """Constructor arguments that a text or a dict was probably meant as."""
    if isinstance(value, str):
        return f"name={value!r}"
    if isinstance(value, dict):
        return ", ".join(f"{name}={each!r}" for name, each in value.items())
    return "..."
