"""The section ``security`` of an agent's configuration."""

from __future__ import annotations

import pwd
from dataclasses import dataclass
from ipaddress import IPv4Network, IPv6Network, ip_network

from kvlane.base.settings.config import setting
from kvlane.base.text.shown_values import shown
from kvlane.control.choices import wants_psp
from kvlane.errors import ConfigError
from kvlane.limits import MAX_TRUSTED
from kvlane.transport.verbs.transports import SHM, TCP


def parse_network(text: str) -> IPv4Network | IPv6Network:
    """Parse an address or a network, which may be written with a host's address."""
    try:
        return ip_network(text, strict=False)
    except ValueError:
        raise ConfigError(
            f"{shown(text)} is no address or network; write one such as 10.0.0.7 or 10.0.0.0/24"
        ) from None


def user_number(name: str | int) -> int:
    """Return the number of a user of this machine, or raise ``ConfigError``."""
    try:
        return int(name) if str(name).isdecimal() else pwd.getpwnam(str(name)).pw_uid
    except (KeyError, ValueError):
        raise ConfigError(
            f"security.trusted_users has {shown(name)}, and this machine has no such user; write "
            f"a name that `id` knows, or a number"
        ) from None


@dataclass(frozen=True, slots=True)
class SecurityConfig:
    """Identities, permissions and the encryption of the data path."""

    tls_directory: str = setting(
        "",
        "Directory with ca.pem, cert.pem and key.pem, which turns mutual TLS on.",
        rule="`kvlane certs` writes one. The files may be replaced while the agent runs.",
    )
    require_tls: bool = setting(
        False, "Refuse to start beyond loopback without TLS, even with trusted_networks."
    )
    policy_file: str = setting(
        "",
        "YAML file that grants identities their operations; if empty, hosts get all data, "
        "and operators administer.",
        rule="It needs tls_directory, and may change while the agent runs.",
    )
    data_path: str = setting(
        "",
        "psp refuses RoCEv2 packets that are not encrypted, and plain allows them. Empty "
        "means psp with TLS, else plain.",
        rule="Give all nodes of a cluster the same value. With TLS, TCP is always encrypted.",
    )
    request_timeout_ms: int = setting(
        10_000,
        "Time for a connection's first bytes, for its handshake, and for a call's request.",
        unit="milliseconds",
        minimum=100,
        maximum=600_000,
    )
    trusted_networks: tuple[str, ...] = setting(
        (),
        "Addresses and networks, such as 10.0.0.0/24, whose hosts get data and status without a "
        "certificate.",
        rule="With TLS they get only metrics, events and NVMe. `--trust` adds one.",
        check=parse_network,
    )
    trusted_users: tuple[str | int, ...] = setting(
        (),
        "Names or numbers of the users of the agent's machine that are trusted likewise.",
        rule="The agent's own user and root need no entry.",
    )

    def requires_psp(self) -> bool:
        """Return whether plain RoCEv2 is refused."""
        return wants_psp(self.data_path, has_tls=bool(self.tls_directory))

    def encrypts(self, transport: str) -> bool:
        """Return whether a transport must be encrypted. ``plain`` is for NICs that encrypt by
        themselves, so it must not expose the blocks after a step down to TCP."""
        if transport == TCP:
            return bool(self.tls_directory)
        return transport != SHM and self.requires_psp()

    def validate(self) -> None:
        """Raise ``ConfigError`` for too long a list, or a setting that needs the absent TLS."""
        if max(len(self.trusted_networks), len(self.trusted_users)) > MAX_TRUSTED:
            raise ConfigError(
                f"a list has more than {MAX_TRUSTED} trusted entries; name whole networks"
            )
        self.requires_psp()
        if self.policy_file and not self.tls_directory:
            raise ConfigError("policy_file needs the identities of TLS; set tls_directory")
