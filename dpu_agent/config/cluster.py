"""The section ``cluster`` of an agent's configuration."""

from __future__ import annotations

from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass

from dpu_agent.cluster.protocol.limits import MAX_NAME_BYTES
from dpu_agent.cluster.protocol.membership.timing import TIMINGS
from dpu_agent.cluster.protocol.settings import SharedSettings
from kvlane.base.settings.config import parse_endpoint, setting
from kvlane.errors import ConfigError
from kvlane.limits import MAX_PEER_SESSIONS

ANY_ADDRESS = ("0.0.0.0", "::")


def _check_user(name: str) -> None:
    if ":" in name:  # as in etcdctl's --user NAME:PASSWORD
        raise ConfigError("the name has a colon; put the password into etcd_password_file")


def _check_etcd(address: str) -> None:
    """The error does not quote the address, which may hold a password."""
    with suppress(ConfigError):
        if "@" not in parse_endpoint(address)[0]:
            return
    raise ConfigError(
        "an address is not an endpoint; write host:port, and give TLS and a password by "
        "etcd_tls_directory, etcd_user and etcd_password_file"
    )


@dataclass(frozen=True, slots=True)
class ClusterConfig:
    """Membership in a cluster of agents, whose hosts find each other's blocks."""

    listen: str = setting(
        "",
        "host:port for other agents, UDP and TCP, such as 192.0.2.1:50058; port 0 takes a free "
        "one. Empty: the agent works alone.",
        rule="The address is the agent's name in the cluster, so keep the port over restarts.",
        check=lambda text: text and parse_endpoint(text),
    )
    advertise: str = setting(
        "", "The host at which other agents reach this one; empty: the host of listen."
    )
    seeds: tuple[str, ...] = setting(
        (),
        "host:port of some nodes; one that answers is enough.",
        rule="Give every agent the same two or three. A name may stand for several addresses.",
        check=parse_endpoint,
    )
    key_file: str = setting(
        "",
        "File with the cluster's keys, from `kvlane cluster keygen`. It may change any time.",
    )
    network: str = setting(
        "lan", "The set of timers for gossip and failure detection.", choices=TIMINGS
    )
    zone: str = setting("", "A rack or site. Replicas go to other zones, and reads to the same.")
    device_options: Mapping[str, object] = setting(
        {},
        "Options of the NIC between nodes, which take the agent's transports. Empty: "
        "device.options on hardware, and for udp two free ports of the advertised host.",
        rule="A link, faults or a switch here rule out all other transports between nodes.",
    )
    max_peer_sessions: int = setting(
        64,
        "Sessions over which this agent fetches, one for each holder and namespace in use.",
        rule="Each takes up to 4 MiB. While some are free, a busy holder gets one for each lane. "
        "A new holder displaces one of those, or else the one that was idle longest.",
        minimum=1,
        maximum=MAX_PEER_SESSIONS,
    )
    etcd: tuple[str, ...] = setting(
        (),
        "host:port of etcd's servers, which keep the shared settings; empty: this file does.",
        rule="It needs the extra kvlane[etcd].",
        check=_check_etcd,
    )
    etcd_key: str = setting("/kvlane/settings", "The key of the shared settings, in YAML.")
    handover_ms: int = setting(
        10_000,
        "Longest time in which a stopping node without SSDs copies its blocks to the others.",
        unit="milliseconds",
        minimum=0,
        maximum=3_600_000,
    )
    shared: SharedSettings = SharedSettings()  # noqa: RUF009 - it is frozen
    etcd_tls_directory: str = setting(
        "",
        "Directory with ca.pem, the authority of etcd's certificate; empty: no TLS to etcd.",
        rule="Add cert.pem and key.pem if etcd asks its clients for a certificate.",
    )
    etcd_user: str = setting(
        "", "The user who reads etcd_key; empty: etcd needs no password.", check=_check_user
    )
    etcd_password_file: str = setting(
        "", "File with that user's password.", rule="Without TLS the password travels in plain."
    )
    name: str = setting(
        "",
        "The cluster's name. Nodes with another name are refused; empty: no name is checked.",
        rule=f"It has {MAX_NAME_BYTES} bytes at most.",
    )
    machine: str = setting(
        "",
        "The name of this node's machine. Replicas go to other machines; empty: found by itself.",
        rule="Name it on all nodes of a machine or on none, and if virtual machines share a host.",
    )

    def validate(self) -> None:
        """``ConfigError`` for settings that cannot work together."""
        if bool(self.etcd_user) != bool(self.etcd_password_file):
            raise ConfigError("etcd_user and etcd_password_file belong together; set both")
        if not self.etcd and (self.etcd_user or self.etcd_tls_directory):
            raise ConfigError("etcd is empty, so its user and TLS have no effect; name its servers")
        if not self.listen:
            if self.seeds or self.etcd:
                raise ConfigError("listen is empty, so seeds and etcd have no effect; set it")
            return
        if not self.key_file:
            raise ConfigError(
                "key_file is empty; write one with `kvlane cluster keygen FILE`, and give all "
                "agents a copy"
            )
        if (self.advertise or parse_endpoint(self.listen)[0]) in ANY_ADDRESS:
            raise ConfigError("advertise names no host, and listen names all; set one address")
        if len(self.name.encode()) > MAX_NAME_BYTES:
            raise ConfigError(f"name has more than {MAX_NAME_BYTES} bytes; shorten it")
