"""The section ``security`` of an agent's configuration."""

from __future__ import annotations

from dataclasses import dataclass

from kvlane.control.choices import wants_psp
from kvlane.errors import ConfigError
from kvlane.settings.config import setting
from kvlane.verbs.transports import SHM, TCP


@dataclass(frozen=True, slots=True)
class SecurityConfig:
    """Identities, permissions and the encryption of the data path."""

    tls_directory: str = setting(
        "",
        "Directory with ca.pem, cert.pem and key.pem, which turns mutual TLS on.",
        rule="`kvlane certs` writes one. The files may be replaced while the agent runs.",
    )
    require_tls: bool = setting(False, "Refuse to start if listening beyond loopback without TLS.")
    policy_file: str = setting(
        "",
        "YAML file that grants identities their operations; if empty, each may do everything.",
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
        "Time for a connection's first bytes, and for its handshake. With TLS or the audit log, "
        "also for a call's request to arrive.",
        unit="milliseconds",
        minimum=100,
        maximum=600_000,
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
        """Raise ``ConfigError`` for a setting that needs TLS when that is off."""
        self.requires_psp()
        if self.policy_file and not self.tls_directory:
            raise ConfigError("policy_file needs the identities of TLS; set tls_directory")
