"""The ports of the agent's NIC: their health, and the lanes that a new session may take."""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from dpu_agent.core.lane import Lane
from kvlane.verbs.health import PortHealth, WatchedDevice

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
        """Ask each device for its health, which may block."""
        return {device: device.health() for device in list(self.devices)}

    def take(self, readings: Readings) -> dict[Lane, str]:
        """Note the readings; return the lanes whose sessions should end, each with the reason.

        Without another port, sessions stay in an outage, which their retries may outlast.
        """
        self._health = dict(readings.items())
        for health in readings.values():
            self._incident = health.incident or self._incident
        has_other = any(not self._trouble_of(lane) for lane in self._lanes if _port_of(lane))
        return {
            lane: f"{self._trouble_of(lane)}; connect again"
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

    def lanes_for(self, gid: bytes, now_ns: int, transport: str = "") -> list[Lane]:
        """Return the lane with the fewest sessions of each port, in the order in which a host's
        session should try them. A failed lane is left out, and so are other transports."""

        def rank(lane: Lane) -> tuple[bool, bool, int]:
            failed_at = self._avoided.get((gid, _port_of(lane)))
            is_avoided = failed_at is not None and now_ns - failed_at < AVOIDED_NS
            return bool(self._health_of(lane).outage), is_avoided, lane.sessions

        best: dict[str, Lane] = {}
        for lane in sorted(self._lanes, key=rank):
            if not self._health_of(lane).failure and (not transport or lane.transport == transport):
                best.setdefault(_port_of(lane), lane)
        return list(best.values())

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
