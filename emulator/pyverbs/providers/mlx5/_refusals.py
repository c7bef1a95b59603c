"""The refusals that libmlx5's calls share. Each is an ``OSError``, with a cause and a remedy."""

from __future__ import annotations

import errno

from emulator.devices.port import Port
from emulator.engines.nic_engines import NicEngines


def engines_of(port: Port) -> NicEngines:
    """Return the engines of a port, or refuse as a card without them."""
    if port.engines is None:
        cause = f"{port.device.name} has no engines for memory keys"
        raise OSError(errno.EOPNOTSUPP, f"{cause}; pass --like bluefield-3")
    return port.engines


def require_flags(name: str, flags: int, known: int, code: int = errno.EINVAL) -> None:
    """Refuse flags other than the ``known`` ones."""
    if unknown := int(flags) & ~int(known):
        raise OSError(code, f"{name} has the unsupported bits {unknown:#x}; clear them")


def choice[T](name: str, value: int, meanings: tuple[T, ...]) -> T:
    """Return the meaning of an enum's value, or refuse the value."""
    if value >= len(meanings):
        allowed = f"0 to {len(meanings) - 1}" if len(meanings) > 1 else "0"
        raise OSError(errno.EINVAL, f"{name} is {value}; use {allowed}")
    return meanings[value]
