"""The settings of the audit log."""

from __future__ import annotations

from dataclasses import dataclass

from kvlane.base.settings.config import BYTES, setting
from kvlane.errors import ConfigError


@dataclass(frozen=True, slots=True)
class AuditConfig:
    """The audit log, which tells who did what to what, and with which outcome."""

    file: str = setting(
        "",
        "File to which the agent appends audit records; if empty, nothing is audited.",
        rule="Give each agent its own file, on a persistent disk.",
    )
    signing_key_file: str = setting(
        "", "Ed25519 private key that signs the log; `kvlane audit keygen FILE` makes one."
    )
    data_every: int = setting(
        0,
        "One in this many data commands is recorded; 1 records all, and 0 only refused ones.",
        minimum=0,
        maximum=1_000_000_000,
    )
    interval_ms: int = setting(
        200,
        "Least time between two writes, each of which is signed and synced.",
        unit="milliseconds",
        rule="A crash loses the records that wait for the next write.",
        minimum=1,
        maximum=60_000,
    )
    queue_records: int = setting(
        8192,
        "Most records of each class that wait for the disk; further ones are counted as lost.",
        minimum=1,
        maximum=100_000,
    )
    rotate_bytes: int = setting(
        256 << 20,
        "Size at which the agent renames the file and begins a new one; 0 never does.",
        unit=BYTES,
        rule="The agent deletes no file; archive the renamed ones.",
        minimum=0,
    )
    reserve_bytes: int = setting(
        64 << 20,
        "Free disk space below which sampled data records are dropped to leave room for others.",
        unit=BYTES,
        minimum=0,
    )

    def validate(self) -> None:
        """Raise ``ConfigError`` if the log has no key."""
        if self.file and not self.signing_key_file:
            raise ConfigError(
                "file has no signing key; make one with `kvlane audit keygen FILE`, and set "
                "audit.signing_key_file"
            )
