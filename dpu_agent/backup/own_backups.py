"""The backups in a target that protect this agent's data, and their ages. Nothing here does I/O.

A target may also hold backups of former disks and of other agents, and ids from a wrong clock.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Mapping
from typing import NamedTuple

from dpu_agent.backup.repository import made_ms

_SKEW_MS = 5000
"""An id may lie so far ahead, because ids of one millisecond count upwards and clocks are set."""


class _Newest(NamedTuple):
    made: str = ""
    verified: str = ""


class OwnBackups:
    """Any thread may call."""

    def __init__(
        self, log_id: bytes, wall_ms: Callable[[], int], monotonic_ms: Callable[[], int]
    ) -> None:
        self.log_id = log_id
        self._wall_ms, self._monotonic_ms = wall_ms, monotonic_ms
        self._made_at_ms: dict[str, int] = {}
        """The monotonic time of the newest backups of this run, which no wrong id can falsify."""
        self.restored: set[str] = set()
        """The backups that this run has restored whole."""
        self._newest = _Newest()

    def note_made(self, backup: str) -> None:
        """Note a backup that has just ended."""
        # Its checkpoint is older by the second pass, which a plausible id shows.
        age_ms = max(self._wall_ms() - made_ms(backup), 0)
        kept = {name: at for name, at in self._made_at_ms.items() if name in self._newest}
        self._made_at_ms = kept | {backup: self._monotonic_ms() - age_ms}

    def among(self, log_ids: Mapping[str, bytes]) -> list[str]:
        """Return the own backups, oldest first. ``log_ids`` has that of each in the target."""
        return sorted(
            backup
            for backup, log_id in log_ids.items()
            if log_id == self.log_id or backup in self.restored
        )

    def follow(self, log_ids: Mapping[str, bytes], verified: Collection[str]) -> None:
        """Take a new listing of the target."""
        own = self.among(log_ids)
        checked = [backup for backup in own if backup in verified]
        self._newest = _Newest(max(own, default=""), max(checked, default=""))

    @property
    def age_ms(self) -> int | None:
        """The age of the newest backup; None without one, or if its time is unknown."""
        return self._age_ms_of(self._newest.made)

    @property
    def verified_age_ms(self) -> int | None:
        """The same for the newest verified one."""
        return self._age_ms_of(self._newest.verified)

    def causes(self) -> dict[str, str]:
        """Return the condition while the newest backup has an id of the future, and no age."""
        if (newest := self._newest.made) and self._age_ms_of(newest) is None:
            return {"backup_age_unknown": f"the newest backup, {newest}, lies in the future"}
        return {}

    def _age_ms_of(self, backup: str) -> int | None:
        if (made_at_ms := self._made_at_ms.get(backup)) is not None:
            return self._monotonic_ms() - made_at_ms
        age_ms = self._wall_ms() - made_ms(backup)
        return max(age_ms, 0) if backup and age_ms >= -_SKEW_MS else None


def is_due(age_ms: int | None, every_s: int) -> bool:
    """Whether a period has passed. An unknown age makes it due, and a period of 0 never."""
    return bool(every_s) and (age_ms is None or age_ms >= 1000 * every_s)
