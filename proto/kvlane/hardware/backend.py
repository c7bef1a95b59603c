"""Entry points of the backend ``verbs: pyverbs``."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence

from kvlane.hardware.binding import Binding, load_binding
from kvlane.hardware.device import HardwareDevice
from kvlane.hardware.listener import HardwareListener
from kvlane.hardware.options import HardwareOptions
from kvlane.settings.config import load_mapping

Load = Callable[[], Binding]
options_type = HardwareOptions


def open_device(options: Mapping[str, object], load: Load = load_binding) -> HardwareDevice:
    """Open an RDMA device; see ``HardwareOptions`` for what ``options`` may hold."""
    chosen = load_mapping(HardwareOptions, options, where="device.options")
    return HardwareDevice(load(), chosen)


def open_listener(
    options: Mapping[str, object], host: str, port: int, load: Load = load_binding
) -> HardwareListener:
    """Open the device, and listen at its address through librdmacm."""
    return HardwareListener(open_device(options, load), host, port)


def open_ports(
    options: Mapping[str, object], count: int, load: Load = load_binding
) -> Sequence[HardwareDevice]:
    """Open ``count`` independent contexts of one RDMA device."""
    return [open_device(options, load) for _ in range(count)]
