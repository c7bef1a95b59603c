"""The ``shm`` verbs backend."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from typing import NoReturn

from kvlane.base.settings.config import load_mapping, setting
from kvlane.errors import ConfigError
from kvlane.limits import MAX_CHANNELS
from kvlane.transport.shm.channels import AUTO_CHANNELS, automatic_channels
from kvlane.transport.shm.device import ShmDevice


@dataclass(frozen=True, slots=True, kw_only=True)
class ShmOptions:
    """The options of a device. The emulator's ``link: pcie`` has the same."""

    channels: int = setting(
        AUTO_CHANNELS,
        "Threads that copy in parallel; 0 follows the processors.",
        minimum=0,
        maximum=MAX_CHANNELS,
    )
    directory: str = setting("", "Directory of the sockets, for other users or containers.")
    revocable: bool = setting(False, "Whether closing takes the memory from a stopped peer.")


options_type = ShmOptions


def open_device(options: Mapping[str, object]) -> ShmDevice:
    """Open a device."""
    return open_ports(options, 1)[0]


def open_ports(options: Mapping[str, object], count: int) -> Sequence[ShmDevice]:
    """Open one device for each thread. They share the processors for their channels."""
    chosen = load_mapping(ShmOptions, options, where="device.options")
    channels = chosen.channels or automatic_channels(count)
    return [
        ShmDevice(channels=channels, directory=chosen.directory, revocable=chosen.revocable)
        for _ in range(count)
    ]


def open_listener(_options: Mapping[str, object], host: str, port: int) -> NoReturn:
    """Refuse, because shared memory has no connection manager."""
    raise ConfigError(f"rdma://{host}:{port} needs RDMA; use tcp://, or another device.verbs")
