"""The callers that an agent serves where no certificate identifies them."""

from __future__ import annotations

import ipaddress
import os
import socket
from collections.abc import Mapping

from dpu_agent.base.refusals import Refusals
from dpu_agent.security.config import SecurityConfig, parse_network, user_number
from kvlane.base.system.peers import Peer, user_of_strangers
from kvlane.errors import ConfigError, PermissionDeniedError

_USE_TLS = "run `kvlane certs` and set security.tls_directory"


class Trust:
    """The agent's own user and root, and the users and networks that the settings name."""

    def __init__(self, config: SecurityConfig) -> None:
        """Raise ``ConfigError`` for a user that this machine lacks, or that stands for many."""
        owners = {0, os.geteuid()}
        self.operators = frozenset(identity_of(Peer(user=user)) for user in owners)
        """The identities that administer without TLS."""
        self._users = owners | set(map(user_number, config.trusted_users))
        if (shared := user_of_strangers()) in self._users:
            raise ConfigError(
                f"all users outside this user namespace appear as user {shared}; run the agent as "
                f"another user, and keep {shared} out of security.trusted_users"
            )
        self._networks = [parse_network(text) for text in config.trusted_networks]
        self._trusts_local_users = any(each.is_loopback for each in self._networks)
        self.refusals = Refusals("callers_refused")

    def covers(self, peer: Peer) -> bool:
        """Return whether a peer is trusted. A network stands for its other machines."""
        if peer.user is not None:
            return peer.user in self._users or self._trusts_local_users
        return peer.host is not None and any(peer.host in network for network in self._networks)

    def admit(self, peer: Peer, port: str, *, takes_tls: bool = False) -> None:
        """Raise ``PermissionDeniedError`` unless a peer is trusted. Any thread may call."""
        if self.covers(peer):
            return
        if peer.user is not None:
            who = f"user {peer.user} of its machine"
            remedy = f"add {peer.user} to its security.trusted_users"
        else:
            who = f"the host {peer.host}"
            remedy = f"add {peer.host} to its security.trusted_networks"
        self.refusals.note(who, f"at {port}")
        other_remedy = f", or {_USE_TLS}" if takes_tls else ""
        raise PermissionDeniedError(f"the agent does not serve {who}; {remedy}{other_remedy}")


def identity_of(peer: Peer) -> str:
    """Return the identity of a caller without a certificate."""
    return f"host:{peer.host}" if peer.user is None else f"user:{peer.user}"


def require_named_callers(config: SecurityConfig, hosts: Mapping[str, str]) -> None:
    """Raise ``ConfigError`` if the agent listens for other machines, and trusts none of them.

    ``hosts`` has the host at which each setting listens.
    """
    if config.tls_directory or (config.trusted_networks and not config.require_tls):
        return
    for setting, host in hosts.items():
        if is_loopback(host):
            continue
        cause = f"{setting} opens the agent at {host} to other machines"
        if config.require_tls:
            raise ConfigError(f"{cause}, and security.require_tls is set; {_USE_TLS}")
        raise ConfigError(
            f"{cause}, and no setting says whom to serve; name their network with `--trust "
            f"NETWORK` or security.trusted_networks, or {_USE_TLS}"
        )


def is_loopback(host: str) -> bool:
    """Return whether only this machine can reach a name or address."""
    try:
        found = socket.getaddrinfo(host, 0)
    except (OSError, UnicodeError):
        return False
    return all(ipaddress.ip_address(entry[4][0]).is_loopback for entry in found)
