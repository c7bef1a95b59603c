"""Entry points of the backend ``verbs: pyverbs``."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import replace

from kvlane.hardware.binding import Binding, load_binding
from kvlane.hardware.device import HardwareDevice
from kvlane.hardware.listener import ForeignAddressError, HardwareListener
from kvlane.hardware.options import HardwareOptions
from kvlane.settings.config import load_mapping

Load = Callable[[], Binding]
options_type = HardwareOptions


def _checked(options: Mapping[str, object]) -> HardwareOptions:
    return load_mapping(HardwareOptions, options, where="device.options")


def open_device(options: Mapping[str, object], load: Load = load_binding) -> HardwareDevice:
    """Open an RDMA device; see ``HardwareOptions`` for what ``options`` may hold."""
    chosen = _checked(options)
    return HardwareDevice(load(), chosen)


def open_listener(
    options: Mapping[str, object], host: str, port: int, load: Load = load_binding
) -> HardwareListener:
    """Open the device that has this address, and listen there through librdmacm."""
    chosen = _checked(options)
    try:
        return HardwareListener(HardwareDevice(load(), chosen), host, port)
    except ForeignAddressError as error:
        allowed = chosen.each_port() or [replace(chosen, device=error.owner)]
        if not (owners := [each for each in allowed if each.device == error.owner]):
            raise
    return HardwareListener(HardwareDevice(load(), owners[0]), host, port)


def open_ports(
    options: Mapping[str, object], count: int, load: Load = load_binding
) -> Sequence[HardwareDevice]:
    """Open ``count`` independent contexts, by turns on the named ports, and at least one on each.

    The first is usable. Other ports may be down, and serve when they come up.
    """
    chosen, binding = _checked(options), load()
    with ExitStack() as undo:
        devices = [undo.enter_context(closing(first := HardwareDevice(binding, chosen)))]
        ports = [first.options, *(each for each in chosen.each_port() if each != first.options)]
        for index in range(1, max(count, len(ports))):
            device = HardwareDevice(binding, ports[index % len(ports)], may_be_down=True)
            devices.append(undo.enter_context(closing(device)))
        undo.pop_all()
    return devices
