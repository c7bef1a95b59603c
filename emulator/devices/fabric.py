"""The emulated devices of this process, which ``get_device_list`` lists and ``Context`` opens.

The first context opens a device's port. It stays open until the fabric is removed, so that its
GID never changes. A child starts without open ports and opens its own.
"""

from __future__ import annotations

import atexit
import os
import threading
from collections import deque
from collections.abc import Sequence
from contextlib import suppress
from ipaddress import ip_address
from typing import Protocol

from emulator.devices.config import UNLIMITED, FabricConfig
from emulator.devices.device_addresses import machine_addresses
from emulator.devices.family_findings import FamilyWatch
from emulator.devices.port import DeviceIdentity, Port
from emulator.injection.plan import parse_plan
from emulator.link.faults import FaultPlan
from emulator.nic.links import RAW
from emulator.wire.gid import gid_ip
from emulator.wire.ip_cm import IpAddress
from kvlane.errors import ConfigError


class Closable(Protocol):
    """An object that ``finalize`` can close."""

    def close(self) -> None:
        """Release the object's resources."""


class RdmaDevice(DeviceIdentity):
    """An emulated device; ``open`` returns its port."""

    _port: Port | None = None

    @property
    def is_present(self) -> bool:
        """False while a fault has removed the device."""
        port = self._port
        return port is None or port in _left_to_parent or port.faults.is_present

    def open(self) -> Port:
        """Return the port, opening it on first use. All contexts of the process share it."""
        with _lock:
            if self._port is None or self._port in _left_to_parent:
                is_in_child = bool(_left_to_parent) or self.watch.has_joined
                machine = machine_addresses()
                self._port = Port(self, machine, in_child=is_in_child, each_turn=_close_collected)
                _ports.append(self._port)
                siblings = [port for port in _ports if port.device.watch is self.watch]
                for port in siblings:
                    port.siblings = siblings
                self._port.start_faults()
            return self._port

    def inject(self, faults: str) -> None:
        """Replace the pending device faults, such as by ``port_down`` or ``fail=EIO@reg_mr:2``."""
        plan = parse_plan(faults, self.name, [self.name])
        if plan.packets != FaultPlan():
            raise ConfigError("faults: those of packets cannot change here; pass them to devices()")
        self.open().faults.use(plan.faults)

    def addresses(self) -> tuple[IpAddress, ...]:
        """Return the IP addresses. On the raw link, this opens the device to read them."""
        if self.config.link == RAW:
            return tuple(gid_ip(gid) for gid in self.open().gids)
        return (ip_address(self.config.endpoint(self.index)[0]),)

    def has_address(self, ip: IpAddress) -> bool:
        """Whether an ID can bind ``ip``. All of loopback counts, unless GIDs are addresses."""
        return ip in self.addresses() or (ip.is_loopback and not self.config.gids_are_addresses)

    def close(self) -> None:
        """Close the port; contexts that are still open do nothing any more."""
        with _lock:
            port, self._port = self._port, None
            if port is None or port in _left_to_parent:
                return
            _ports.remove(port)
        port.close()


class Fabric:
    """The devices of one configuration."""

    def __init__(self, config: FabricConfig, journal: str = "") -> None:
        self.watch = FamilyWatch(config.ignore, journal)
        self.devices = [RdmaDevice(index, config, self.watch) for index in range(config.devices)]

    def close(self) -> None:
        """Close all ports."""
        for device in self.devices:
            device.close()
        self.watch.findings.close()


_lock = threading.RLock()
_fabric: Fabric | None = None
_ports: list[Port] = []
"""The open ports of all fabrics in this process."""
_left_to_parent: list[Port] = []
"""Ports inherited through fork. The child keeps them so that they are never finalised."""
_collected: deque[Closable] = deque()
"""Garbage-collected objects, which cannot be closed while their thread holds a NIC's lock."""


def install(config: FabricConfig, journal: str = "") -> Fabric | None:
    """Install new devices for the process; return the previous fabric, which stays open.

    ``journal`` is the file in which a parent collects the findings.
    """
    global _fabric
    if config.memlock_bytes != UNLIMITED:
        raise ConfigError("memlock_bytes: the pyverbs drop-in has no such limit; use kvlane run")
    with _lock:
        before, _fabric = _fabric, Fabric(config, journal)
        return before


def restore(before: Fabric | None) -> None:
    """Close the devices of the process and go back to ``before``."""
    global _fabric
    with _lock:
        gone, _fabric = _fabric, before
    if gone is not None:
        gone.close()


def current() -> Fabric:
    """The fabric of the process; one with default options when nothing was installed."""
    with _lock:
        if _fabric is None:
            install(FabricConfig())
        assert _fabric is not None
        return _fabric


def devices() -> list[RdmaDevice]:
    """The devices of the process."""
    return current().devices


def open_ports() -> list[Port]:
    """The open ports of all fabrics in this process."""
    return list(_ports)


def finish_sends() -> None:
    """Wait for the posted sends, whose mistakes count without a poll too."""
    for port in () if any(port.nic.is_held_here() for port in _ports) else open_ports():
        port.finish_sends()


def missed_faults(devices: Sequence[DeviceIdentity], ports: Sequence[Port]) -> list[str]:
    """Return the devices' planned faults that have happened on none of their open ports."""
    planned = (fault.text for device in devices for fault in device.plan.faults)
    happened = {text for port in ports for text in port.faults.happened}
    return [text for text in dict.fromkeys(planned) if text not in happened]


def port_of_cmd_fd(fd: int) -> Port | None:
    """Return the open port whose command descriptor ``fd`` duplicates."""
    with suppress(OSError):
        for port in _ports:
            if os.path.samestat(os.fstat(fd), os.fstat(port.cmd_fd)):
                return port
    return None


def finalize(dead: Closable) -> None:
    """Close a garbage-collected object: now, or later if this thread holds a NIC's lock."""
    _collected.append(dead)
    if not any(port.nic.is_held_here() for port in _ports):
        _close_collected()


def _close_collected() -> None:
    """Close the collected objects. The calling thread must hold no NIC's lock."""
    while _collected:
        # No caller could handle an error, and another thread may have emptied the queue.
        with suppress(Exception):
            _collected.popleft().close()


def _before_fork() -> None:
    _lock.acquire()
    for port in _ports:
        port.nic.before_fork()


def _after_fork_in_parent() -> None:
    for port in _ports:
        port.nic.after_fork_in_parent()
    _lock.release()


def _after_fork_in_child() -> None:
    global _lock
    _lock = threading.RLock()
    _collected.clear()
    for port in _ports:
        port.nic.after_fork_in_child()
    _left_to_parent.extend(_ports)
    _ports.clear()


os.register_at_fork(
    before=_before_fork, after_in_parent=_after_fork_in_parent, after_in_child=_after_fork_in_child
)
atexit.register(restore, None)
