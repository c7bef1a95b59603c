"""Entry points of the backend ``verbs: pyverbs``."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, closing
from dataclasses import replace

from kvlane.base.settings.config import load_mapping
from kvlane.transport.hardware.binding import Binding, load_binding
from kvlane.transport.hardware.device import HardwareDevice
from kvlane.transport.hardware.listener import ForeignAddressError, HardwareListener
from kvlane.transport.hardware.options import HardwareOptions
from kvlane.transport.hardware.port import HardwarePort
from kvlane.transport.hardware.selection import choose_port, ranked_ports
from kvlane.transport.verbs.endpoint import PortAddress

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

    def listen(on: HardwareOptions) -> HardwareListener:
        own = HardwarePort(binding := load(), on, recovers=True)
        own.open()
        own.stay()
        return HardwareListener(HardwareDevice(binding, on, port=own), host, port)

    try:
        return listen(chosen)
    except ForeignAddressError as error:
        allowed = chosen.each_port() or [replace(chosen, device=error.owner)]
        if not (owners := [each for each in allowed if each.device == error.owner]):
            raise
    return listen(owners[0])


def open_ports(
    options: Mapping[str, object],
    count: int,
    load: Load = load_binding,
    *,
    waits: bool = False,
    fails_over: bool = False,
) -> Sequence[HardwareDevice]:
    """Open ``count`` devices, by turns on the named ports, and at least one on each. Those of one
    port share its registrations, and outlast a reset through ``port.recover``.

    Unless it ``waits``, one port must be usable now. If it ``fails_over``, all devices take one of
    the named ports, and another when that is lost.
    """
    chosen, binding = _checked(options), load()
    named = [chosen] if fails_over else chosen.each_port() or [chosen]
    ports = [HardwarePort(binding, each, recovers=True) for each in named]
    with ExitStack() as undo:
        devices = []
        for index in range(max(count, len(ports))):
            device = HardwareDevice(binding, chosen, port=ports[index % len(ports)])
            devices.append(undo.enter_context(closing(device)))
        for port in ports:
            port.open_or_wait()
        if not (waits or any(port.opened for port in ports)):
            choose_port(binding, chosen).context.close()  # which raises with all reasons
        undo.pop_all()
    return sorted(devices, key=lambda device: device.port.opened is None)


def ranked_options(
    options: Mapping[str, object], peers: Sequence[PortAddress], load: Load = load_binding
) -> list[dict[str, object]]:
    """Return ``options`` for each port and address that a host should try, in that order."""
    return [
        {**options, "device": each.device, "port": each.port, "gid_index": each.gid_index}
        for each in ranked_ports(load(), _checked(options), peers)
    ]
