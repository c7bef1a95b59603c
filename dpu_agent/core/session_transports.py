"""The transports that an agent offers, and the one that each session has taken."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping, Sequence

from dpu_agent.base.interface import Applicant, HostSessions, TransportUse
from dpu_agent.core.lane import Lane
from dpu_agent.core.nic_ports import NicPorts
from kvlane.errors import VerbsError
from kvlane.transport.verbs.transports import (
    RDMA,
    SHM,
    UDP,
    TransportOffer,
    memory_domain,
    transports_for,
)


class SessionTransports:
    """Lives on the agent's loop."""

    def __init__(
        self, lanes: Sequence[Lane], ports: NicPorts, sessions: Mapping[int, Applicant]
    ) -> None:
        """``lanes`` are those that serve hosts, and ``sessions`` is the guard's table."""
        self._devices = {lane.transport: lane.device for lane in lanes}
        self._ports = ports
        self._sessions = sessions
        self._domain = memory_domain()
        self.order: Sequence[str] = ()
        """The operator's preference."""
        self.shared_directory = ""
        self.traffic_classes: dict[str, int] = {}

    def _names(self) -> list[str]:
        return [name for name in self.order if name in self._devices] or list(self._devices)

    def offers(self) -> list[TransportOffer]:
        """Return the transports in the order in which hosts should try them."""
        offers = []
        for name in self._names():
            ports, addresses = self._ports.offered(name)
            offer = TransportOffer(
                name, ports, addresses=addresses, traffic_class=self.traffic_classes.get(name, 0)
            )
            if name == SHM:
                offer = offer._replace(memory_domain=self._domain)
            if name == SHM and self.shared_directory:
                gid = getattr(self._devices[SHM], "gid", b"")
                offer = offer._replace(socket=f"{self.shared_directory}/kvlane-pcie-{gid.hex()}")
            offers.append(offer)
        return offers

    def name_for(self, gid: bytes) -> str:
        """Return the transport for a host's endpoint, or raise ``VerbsError``."""
        served = self._names()
        if len(served) == 1:
            return served[0]  # its device explains an endpoint of another kind
        for name in transports_for(gid):
            if name in served:
                return name
        raise VerbsError(
            f"the agent serves {', '.join(served)}, and not {transports_for(gid)[-1]}; upgrade "
            f"the host, or add that to device.transports"
        )

    def uses(self) -> list[TransportUse]:
        """Count the hosts' sessions by transport and reason."""
        hosts = (who for who in self._sessions.values() if who.transport)
        counts = Counter((who.transport, who.transport_reason) for who in hosts)
        return [TransportUse(*key, sessions) for key, sessions in counts.most_common()]

    def hosts(self) -> list[HostSessions]:
        """Count the sessions by address and transport. Any thread may call."""
        hosts = list(self._sessions.values())
        counts = Counter((who.address, who.transport or "nvme") for who in hosts)
        return [HostSessions(*key, sessions) for key, sessions in sorted(counts.items())]

    def causes(self) -> dict[str, str]:
        """Return the causes of conditions."""
        causes = {}
        hosts = list(self._sessions.values())
        if RDMA in self._devices and (down := [who for who in hosts if who.lacks_rdma]):
            reason = down[-1].transport_reason
            causes["rdma_not_used"] = f"sessions without RDMA: {len(down)} ({reason})"
        if self.shared_directory and (down := [who for who in hosts if who.lacks_shm]):
            causes["shm_not_used"] = (
                f"sessions of this machine without shared memory: {len(down)}, such as "
                f"{down[-1].client_name} ({down[-1].transport_reason})"
            )
        small_buffer = getattr(self._devices.get(UDP), "small_buffer", "")
        if small_buffer and any(who.transport == UDP for who in hosts):
            causes["udp_buffer_small"] = small_buffer
        return causes
