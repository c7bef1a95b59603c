"""The removals of the record of clears, saved beside the backups so that they outlast all disks.

Unrelated agents may share a target, so an object's name says which backups its clears concern:
``LOG`` those of the agent's own log, and ``LOG.MS.WRITER`` those of a log that it has restored at
its start, up to the restored one. Each object has one writer.
"""

from __future__ import annotations

import asyncio
import json
import re
import threading
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from hashlib import sha256

from dpu_agent.backup.manifests import Backup
from dpu_agent.backup.repository import Repository
from dpu_agent.backup.targets import BackupTarget
from dpu_agent.base.mirrored_file import MAX_FILE_BYTES, FileFormat, MirroredFile
from dpu_agent.config import AgentConfig
from dpu_agent.core.feature import AgentParts
from dpu_agent.tiers.ssd.nvme import readable_directories
from dpu_agent.upkeep.clearing.missed_clears import MissedClears
from kvlane.errors import KvlaneError, StorageFormatError

CLEARS = "clears"
_NAME = re.compile(r"(?P<log>[0-9a-f]{32})(\.(?P<until_ms>[0-9]{1,20})\.\w+)?")
_VERSION = 1
_USED = FileFormat("backup-target.json", version=1, first_with_checksum=1)
_LOOK_EVERY_S, _RETRY_S = 0.5, 5.0
_CLEAR_WAITS_S = 2.0
_GROWTH_BYTES = 4 << 20
"""An object may grow between its listing and its read."""
_AFTER_DAMAGE = "run `kvlane backup restore`, and repeat the clears"


def used_target_file(config: AgentConfig) -> MirroredFile[str]:
    """Return the file that names the target with backups. Directories of 0.4.0 lack it."""
    folders = readable_directories(config.nvme).split(":")
    return MirroredFile(_USED, folders, lambda saved: str(saved["target"]))


class SavedClears:
    """Lives on the agent's loop, unless a method says otherwise."""

    def __init__(
        self,
        parts: AgentParts,
        missed: MissedClears,
        repository: Callable[[str], Repository],
        log_id: bytes,
        writer: str,
    ) -> None:
        self._parts, self._missed, self._repository = parts, missed, repository
        self._log_id, self._writer = log_id, writer
        self._turn, self._writing = asyncio.Lock(), threading.Lock()
        self._saved: tuple[str, Mapping[str, int], str] = "", {}, ""
        self._newest = ""
        self._used_file = used_target_file(parts.config())
        parts.agent.mirrored.each.append(self._used_file)
        self._used = parts.config().backup.target if self._used_file.paths else ""
        """The target that may have backups. Another empty one is new, and no clear concerns it."""
        with suppress(StorageFormatError):
            self._used = max(self._used_file.read(), default=self._used)
        self._used_file.write({"target": self._used})
        self.failure = ""
        """The cause for which the target lacks a clear."""

    def note_backups(self, url: str, newest: str) -> None:
        """Note a target's newest backup. Another may tell of another mount. This blocks."""
        self._newest = newest
        if url != self._used:
            self._used = url
            self._used_file.write({"target": url})

    async def keep_saving(self) -> None:
        """Follow the record and the setting, for ever."""
        while True:
            await asyncio.sleep(_RETRY_S if await self._save() else _LOOK_EVERY_S)

    def save_briefly(self) -> list[str]:
        """Save the record from a clear's thread, and return a note if that is left for later."""
        saving = asyncio.run_coroutine_threadsafe(self._save(), self._parts.loop)
        try:
            cause = saving.result(_CLEAR_WAITS_S)
        except TimeoutError:
            cause = "the target is slow to answer"
        note = (
            f"This clear is not yet recorded beside the backups, because {cause}. The agent keeps "
            f"trying; until then, backup.restore_from could undo it after a loss of all disks."
        )
        return [note] if cause else []

    async def _save(self) -> str:
        async with self._turn:
            url = self._parts.config().backup.target
            removals = self._parts.agent.generations.record.removals
            try:
                if url and removals and (due := (url, removals, self._newest)) != self._saved:
                    await asyncio.to_thread(self._write_if_needed, url)
                    self._saved = due
                self.failure = ""
            except KvlaneError as error:
                self.failure = error.cause
            return self.failure

    def _write_if_needed(self, url: str) -> None:
        repository = self._repository(url)
        if url == self._used or self._missed.gap.log_id or repository.ids():
            repository.ids_to_restore()  # a bare mount point would take the copy, and lose it
            self.write(repository.target)

    def write(self, target: BackupTarget) -> None:
        """Write the present record, even an empty one. Each backup does so first. This blocks."""
        with self._writing:
            removals, gap = self._parts.agent.generations.record.removals, self._missed.gap
            text = json.dumps({"format": _VERSION, "removals": {**removals}}).encode()
            content = sha256(text).hexdigest().encode() + b"\n" + text
            target.put(CLEARS, self._log_id.hex(), content)
            if gap.log_id:
                target.put(CLEARS, f"{gap.log_id}.{gap.backup_ms}.{self._writer}", content)

    def learn(self, backup: Backup, backup_ms: int) -> str:
        """Add a backup's clears to the record, and return any damage. This blocks."""
        config, generations = self._parts.config().backup, self._parts.agent.generations
        log, damage = _log_of(backup), ""
        try:
            verify_clears(self._repository(config.restore_from).target, backup, _AFTER_DAMAGE)
        except StorageFormatError as error:
            damage = str(error)
        for url in sorted({config.target, config.restore_from} - {""}):
            target = self._repository(url).target
            for name, nbytes in target.list(CLEARS).items():
                found = _NAME.fullmatch(name)
                if not found or found["log"] != log:
                    continue
                if backup_ms <= int(found["until_ms"] or backup_ms):
                    try:
                        generations.add(_read(target, name, nbytes, _AFTER_DAMAGE))
                    except StorageFormatError as error:
                        damage = str(error)
        return damage


def _log_of(backup: Backup) -> str:
    return bytes(backup.summary.log_id).hex()


def verify_clears(target: BackupTarget, backup: Backup, remedy: str) -> None:
    """Raise ``StorageFormatError`` if the record of a backup's own log is lost or damaged."""
    name, sizes = _log_of(backup), target.list(CLEARS)
    if backup.has_saved_clears or name in sizes:
        _read(target, name, sizes.get(name, 0), remedy)


def _read(target: BackupTarget, name: str, nbytes: int, remedy: str) -> dict[str, int]:
    raw = memoryview(bytearray(min(nbytes + _GROWTH_BYTES, MAX_FILE_BYTES)))
    checksum, _, text = bytes(raw[: max(target.read(CLEARS, name, raw), 0)]).partition(b"\n")
    if checksum != sha256(text).hexdigest().encode() or json.loads(text)["format"] != _VERSION:
        raise StorageFormatError(
            f"{CLEARS}/{name} in {target.url} is missing, damaged or of a newer release, so "
            f"backup.restore_from restores only the backup's held blocks; {remedy}"
        )
    return {str(each): int(end_ms) for each, end_ms in json.loads(text)["removals"].items()}


def remove_needless(target: BackupTarget, logs: Collection[bytes], kept: Collection[bytes]) -> None:
    """Remove the clears of the logs that have no ``kept`` backup. A prune calls.

    A restored log that is not among the target's ``logs`` has its backups in another target.
    """
    for found in filter(None, map(_NAME.fullmatch, target.list(CLEARS))):
        log_id = bytes.fromhex(found["log"])
        if log_id not in kept and (log_id in logs or not found["until_ms"]):
            target.delete(CLEARS, found[0])
