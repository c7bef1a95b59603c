"""The ports of the agent's NIC: their health, and the lanes that a new session may take."""

from __future__ import annotations

import threading
from collections.abc import Mapping, Sequence

from dpu_agent.core.lane import Lane
from kvlane.errors import cause_in
from kvlane.limits import MAX_PORT_ADDRESSES
from kvlane.transport.verbs.endpoint import PortAddress
from kvlane.transport.verbs.health import PortHealth, RecoveringDevice, WatchedDevice
from kvlane.transport.verbs.routes import Reach, reach

AVOIDED_NS = 60_000_000_000
"""A host avoids a port for so long after the path between both has failed."""
_MOST_AVOIDED = 4096
_SOUND = PortHealth()

Readings = Mapping[WatchedDevice, PortHealth]


def _port_of(lane: Lane) -> str:
    return lane.device.port_name if isinstance(lane.device, WatchedDevice) else ""


class NicPorts:
    """All methods but ``read`` belong to the agent's loop."""

    def __init__(self, lanes: Sequence[Lane]) -> None:
        """``lanes`` are those that serve hosts."""
        self._lanes = list(lanes)
        self.devices: list[WatchedDevice] = []
        self._health: dict[object, PortHealth] = {}
        self._incident = ""
        self._avoided: dict[tuple[bytes, str], int] = {}
        """The time of the last failure by a host's GID and a port, oldest first."""
        for lane in lanes:
            self.add(lane.device)

    def add(self, device: object) -> None:
        """Watch a device, unless it is a software NIC."""
        if isinstance(device, WatchedDevice):
            self.devices.append(device)

    def read(self) -> Readings:
        """Ask each opened port for its health, which may block."""
        ports = {each: getattr(each, "port", each) for each in list(self.devices)}
        health = {port: port.health() for port in dict.fromkeys(ports.values())}
        return {device: health[port] for device, port in ports.items()}

    def recover_soon(self) -> None:
        """Let each port in trouble recover, in a thread: registering the store may take long."""
        troubled = [
            each for each, health in self._health.items() if health.failure or health.outage
        ]
        for port in {each.port for each in troubled if isinstance(each, RecoveringDevice)}:
            threading.Thread(target=port.recover, name="kvlane-recover", daemon=True).start()

    def take(self, readings: Readings) -> dict[Lane, str]:
        """Note the readings; return the lanes whose sessions should end, each with the reason.

        Without another port, sessions stay in an outage, which their retries may outlast.
        """
        self._health = dict(readings.items())
        for health in readings.values():
            self._incident = health.incident or self._incident
        has_other = any(not self._trouble_of(lane) for lane in self._lanes if _port_of(lane))
        return {
            lane: f"{cause_in(self._trouble_of(lane))}; connect again"
            for lane in self._lanes
            if self._health_of(lane).failure or (has_other and self._trouble_of(lane))
        }

    def causes(self) -> dict[str, str]:
        """Return the causes of conditions. An incident is told once."""
        incident, self._incident = self._incident, ""
        texts = {
            "nic_port_down": {health.outage for health in self._health.values()},
            "nic_failed": {health.failure for health in self._health.values()},
            "nic_error": {incident},
        }
        return {name: ", ".join(sorted(each - {""})) for name, each in texts.items() if any(each)}

    def offered(self, transport: str) -> tuple[int, tuple[PortAddress, ...]]:
        """Return the number of a transport's usable ports, and their addresses."""
        lanes = [each for each in self._lanes if each.transport == transport]
        usable = {_port_of(each): each for each in lanes if not self._trouble_of(each)}
        addresses = [each for lane in usable.values() for each in self._health_of(lane).addresses]
        return len(usable), tuple(addresses[:MAX_PORT_ADDRESSES])

    def lanes_for(self, host: PortAddress, now_ns: int, transport: str = "") -> list[Lane]:
        """Return the lane with the fewest sessions of each port, in the order in which a host's
        session should try them. A failed lane is left out, and so are other transports."""

        addresses = {_port_of(lane): self._health_of(lane).addresses for lane in self._lanes}
        is_routed = {
            port: any(reach(own, host) < Reach.NO_ROUTE for own in its)
            for port, its in addresses.items()
        }

        def rank(lane: Lane) -> tuple[bool, bool, bool, int]:
            failed_at = self._avoided.get((host.gid, _port_of(lane)))
            is_avoided = failed_at is not None and now_ns - failed_at < AVOIDED_NS
            is_down = bool(self._health_of(lane).outage)
            return is_down, is_avoided, not is_routed[_port_of(lane)], lane.sessions

        best: dict[str, Lane] = {}
        for lane in sorted(self._lanes, key=rank):
            if not self._health_of(lane).failure and (not transport or lane.transport == transport):
                best.setdefault(_port_of(lane), lane)
        return list(best.values())

    def lanes_beside(self, lane: Lane) -> list[Lane]:
        """Return all lanes with a lane's transport and port."""
        place = lane.transport, _port_of(lane)
        return [each for each in self._lanes if (each.transport, _port_of(each)) == place]

    def avoid(self, gid: bytes, lane: Lane, now_ns: int) -> None:
        """Note that a host could not be served through a lane's port, although that may be up."""
        self._avoided.pop(key := (gid, _port_of(lane)), None)
        self._avoided[key] = now_ns
        if len(self._avoided) > _MOST_AVOIDED:
            del self._avoided[next(iter(self._avoided))]

    def _health_of(self, lane: Lane) -> PortHealth:
        return self._health.get(lane.device, _SOUND)

    def _trouble_of(self, lane: Lane) -> str:
        return self._health_of(lane).failure or self._health_of(lane).outage
