"""An opened port with its protection domain, which several devices share and which may recover.

A port is open or waits. While it waits, its devices have regions and completion queues but no queue
pairs. The order of locks is: the port's, a device's for creating, the data path's, a core's.
"""

from __future__ import annotations

import logging
import threading
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from kvlane.errors import ConfigError, VerbsError
from kvlane.transport.hardware import forking, pointers
from kvlane.transport.hardware.binding import Binding
from kvlane.transport.hardware.core import DeviceCore
from kvlane.transport.hardware.destroying import close_context, destroy
from kvlane.transport.hardware.events import AsyncEvents
from kvlane.transport.hardware.failures import CREATING, AbsentError, failing
from kvlane.transport.hardware.options import HardwareOptions
from kvlane.transport.hardware.regions import RegionTable, SharedRegion
from kvlane.transport.hardware.selection import ChosenPort, choose_port, gids_of, port_now
from kvlane.transport.verbs.endpoint import PortAddress
from kvlane.transport.verbs.enums import AccessFlags
from kvlane.transport.verbs.health import PortHealth
from kvlane.transport.verbs.structs import IbvContext

_LOOK_AGAIN_S = 0.1
_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class OpenPort:
    """The objects of one opening."""

    chosen: ChosenPort
    limits: Any
    pd: Any
    context: IbvContext
    events: AsyncEvents


class PortUser(Protocol):
    """A device or a listener, as its port sees it."""

    @property
    def failure(self) -> str:
        """The fault that has stopped its data path, or an empty text."""

    def resume(self, opened: OpenPort) -> None:
        """Create its objects on the port."""

    def suspend(self) -> None:
        """Destroy them, before the port closes."""


class HardwarePort:
    """Implements ``SharedPort``. It closes with its last device."""

    def __init__(self, binding: Binding, options: HardwareOptions, *, recovers: bool) -> None:
        """A port that ``recovers`` and has several named in ``options`` takes any usable one."""
        self.binding = binding
        self.recovers = recovers
        self.options = options
        """Those of the port that is open, or was last."""
        self._wanted = options
        self.regions = RegionTable(binding)
        self._lock = threading.RLock()
        self._users: list[PortUser] = []
        self.opened: OpenPort | None = None
        self._waiting = PortHealth()
        """The reason why it is not open."""
        self._incident = ""
        self._addresses: tuple[object, tuple[PortAddress, ...]] = None, ()

    @property
    def name(self) -> str:
        """The device and the number of the port."""
        ports = [f"{each.device} port {each.port}" for each in self.options.each_port()]
        return " or ".join(ports) or "an RDMA port"

    def open(self, *, may_be_down: bool = False) -> None:
        """Open the port, and give its devices their regions and completion queues."""
        binding = self.binding
        with self._lock, ExitStack() as undo:
            chosen = choose_port(binding, self._wanted, may_be_down=may_be_down)
            with failing(binding, f"setting up {chosen.name}", CREATING):
                undo.callback(chosen.context.close)
                forking.protect_pages(binding)
                limits = chosen.context.query_device()
                pd = binding.pd.PD(chosen.context)
                pointer, context = pointers.context_of(chosen.context)
            events = AsyncEvents(pointer, context.async_fd, chosen.number, binding.function)
            opened = OpenPort(chosen, limits, pd, context, events)
            undo.pop_all()
            undo.callback(self._destroy, opened)
            for registration in self.regions.each():
                registration.pin(pd, int(limits.max_mr_size))
            for user in self._users:
                user.resume(opened)
            undo.pop_all()
            self.options = chosen.options
            if not self._wanted.device:  # the other cards may be on other networks
                self.stay()
            self.opened = opened

    def stay(self) -> None:
        """Take no other port than the present one from now on."""
        self._wanted = self.options

    def open_or_wait(self) -> None:
        """Open the port, or leave that to ``recover``. Only wrong settings raise."""
        try:
            self.open()
        except (AbsentError, VerbsError) as error:
            self._waiting = PortHealth(outage=str(error))

    def recover(self) -> None:
        """Close a port that has failed, or that another can replace, and try to open it."""
        if not (self.recovers and self._lock.acquire(blocking=False)):
            return
        try:
            if self._users:
                self._recover()
        finally:
            self._lock.release()

    def _recover(self) -> None:
        if (opened := self.opened) is not None:
            health = self._read(opened)
            if not (health.failure or (health.outage and self._has_substitute())):
                self._incident = health.incident
                return
            self._waiting = health
            self.opened = None
            self._destroy(opened)
        try:
            self.open()
        except (ConfigError, VerbsError) as error:
            if str(error) != self._waiting.outage:
                _log.info("%s is not usable: %s", self.name, error)
            self._waiting = PortHealth(str(error), self._waiting.failure)
            return
        if self._waiting.failure:
            self._incident = f"{self._waiting.failure}, and is open again"
        _log.info("%s is open", self.name)

    def _has_substitute(self) -> bool:
        if len(self._wanted.each_port()) > 1:
            with suppress(ConfigError, VerbsError):
                choose_port(self.binding, self._wanted).context.close()
                return True
        return False

    def _destroy(self, opened: OpenPort) -> None:
        """Closing the context destroys whatever a failed device has refused to."""
        for user in self._users:
            user.suspend()
        for registration in self.regions.each():
            with suppress(VerbsError):
                registration.unpin()
        doing = f"closing {opened.chosen.name}"
        with suppress(VerbsError):
            destroy(self.binding, doing, opened.pd)
        with suppress(VerbsError):
            close_context(self.binding, doing, opened.chosen.context)

    def add_user(self, user: PortUser) -> None:
        """Enter a new user, unless it fails to begin."""
        with self._lock:
            if self.opened is not None:
                user.resume(self.opened)
            self._users.append(user)

    def remove_user(self, user: PortUser) -> None:
        """Remove a user that has closed its objects."""
        with self._lock:
            self._users.remove(user)
            if not self._users and (opened := self.opened) is not None:
                self.opened = None
                self._destroy(opened)

    def register(
        self, core: DeviceCore, buffer: NDArray[np.uint8], access: AccessFlags
    ) -> SharedRegion:
        """Register memory for a device, now or when the port opens."""
        with self._lock, ExitStack() as undo:
            shares = len(self._users) > 1
            if not (shares and (registration := self.regions.join(core, buffer, access))):
                registration = self.regions.add(core, buffer, access)
                undo.callback(self.regions.leave, core, registration)
                if (opened := self.opened) is not None:
                    registration.pin(opened.pd, int(opened.limits.max_mr_size))
            undo.pop_all()
        return SharedRegion(core, self.regions, registration)

    def why_waiting(self) -> str:
        """Return the reason why the port is not open."""
        return self._waiting.outage or self._waiting.failure

    def health(self) -> PortHealth:
        """Take the asynchronous events, and query the port."""
        # Opening holds the lock for as long as the store takes to register.
        while self.opened is not None:
            if self._lock.acquire(timeout=_LOOK_AGAIN_S):
                try:
                    return self._waiting if self.opened is None else self._read(self.opened)
                finally:
                    self._lock.release()
        return self._waiting

    def _read(self, opened: OpenPort) -> PortHealth:
        events = opened.events
        incident = events.take()
        incident = f"{self.name} {incident}" if incident else self._incident
        self._incident = ""
        failure = events.failure and f"{self.name} {events.failure}"
        for user in self._users:
            failure = failure or (user.failure and f"{self.name}: {user.failure}")
        try:
            now = port_now(self.binding, opened.chosen)
            version = events, events.count, now.gid, now.lid
            if version != self._addresses[0]:
                self._addresses = version, tuple(map(now.address_of, gids_of(self.binding, now)))
        except (ConfigError, VerbsError) as error:
            return PortHealth(str(error), failure)
        return PortHealth("", failure, incident, self._addresses[1])
