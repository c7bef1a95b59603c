"""The file in which a member notes the others, and the shared settings from etcd.

So a restart hides no member that is away, and changes no setting while etcd is unreachable.

Invariants:
- The noted number of copies is 0 to ``MAX_COPIES``. The next start would refuse any other.
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from dpu_agent.base.mirrored_file import FileFormat, MirroredFile
from dpu_agent.cluster.protocol.limits import MAX_COPIES
from dpu_agent.cluster.protocol.membership.roster import LEFT, Roster, rumor_of
from dpu_agent.config import AgentConfig
from dpu_agent.tiers.ssd.nvme import readable_directories
from kvlane.cluster.v1.gossip_pb2 import Member
from kvlane.errors import StorageError, StorageFormatError

_FORMAT = FileFormat("members.json", version=3, first_with_checksum=3)
_FORMAT_WITHOUT_SETTINGS = 1


class EtcdSettings(NamedTuple):
    """The last valid document from etcd."""

    revision: int = 0
    document: str = ""
    copies: int = 0
    """The number of copies that a document has last named, or else 1; 0 until etcd answers."""


class _Saved(NamedTuple):
    serial: int = 0
    rumors: Sequence[bytes] = ()
    etcd: EtcdSettings = EtcdSettings()
    counted: Sequence[str] = ()
    journal_of: int = 0


class KnownMembers:
    """Each directory of the agent has a mirror of the file; without one, nothing is noted."""

    def __init__(self, config: AgentConfig) -> None:
        """Read the files, or raise ``StorageError``."""
        folders = [*readable_directories(config.nvme).split(":"), config.state.directory]
        self.file = MirroredFile(_FORMAT, folders, _parse)
        try:
            copies = self.file.read()
        except StorageFormatError as error:
            raise StorageError(f"{error}; delete it while all other nodes run") from None
        # A crash or a failed write leaves older copies, which would bring back forgotten members.
        newest = max(copies, key=lambda copy: copy.serial, default=_Saved())
        self._serial = newest.serial
        self.etcd = newest.etcd
        self.counted = newest.counted
        """The addresses of the members that make up the cluster's size."""
        self.journal_of = newest.journal_of
        """The ``files_id`` whose journal of deletions was saved, so that its loss is noticed."""
        current = [copy for copy in copies if copy.serial == newest.serial]
        self.rumors = [rumor for copy in current for rumor in copy.rumors]
        """The noted members as away, in an incarnation that any word of them outranks."""
        self.changed, self._saving = asyncio.Event(), asyncio.Lock()
        self._written: Mapping[str, object] | None = None

    def _assert_invariants(self) -> None:
        assert 0 <= self.etcd.copies <= MAX_COPIES

    def note_settings(self, etcd: EtcdSettings) -> None:
        """Have the next write keep these settings."""
        self.etcd = etcd
        self._assert_invariants()
        self.changed.set()

    def note_counted(self, counted: Sequence[str]) -> None:
        """Have the next write keep the members that make up the cluster's size."""
        if counted != self.counted:
            self.counted = counted
            self.changed.set()

    def note_journal(self, files_id: int) -> None:
        """Note that the journal of these files is saved."""
        self.journal_of = files_id

    async def follow(self, roster: Roster) -> None:
        """Write the files at once, which repairs them, and whenever ``changed`` is set."""
        while self.file.paths:
            self.changed.clear()
            await self.save(roster)
            await self.changed.wait()

    async def save(self, roster: Roster) -> None:
        """Write the files if their content has changed, or if a mirror is behind."""
        async with self._saving:
            others = [roster.members[each] for each in sorted({*roster.peers, *roster.away()})]
            listed = [(each.address, each.boot, each.member.files_id) for each in others]
            counted = sorted({each.address for each in others}.intersection(self.counted))
            content = {
                "members": listed,
                "silent": {e.address: e.silent_machine for e in others if e.silent_machine},
                "etcd": self.etcd,
                "counted": counted,
                "journal_of": self.journal_of,
            }
            if self.file.paths and (content != self._written or self.file.is_behind):
                self._serial, self._written = self._serial + 1, None
                await asyncio.to_thread(self.file.write, {"serial": self._serial, **content})
                self._written = content


def _parse(saved: dict[str, Any]) -> _Saved:
    """Read one mirror. Earlier releases left out the serial number."""
    has_settings = saved["format"] != _FORMAT_WITHOUT_SETTINGS
    revision, document, copies = saved["etcd"] if has_settings else EtcdSettings()
    if not 0 <= copies <= MAX_COPIES:
        raise ValueError("the number of copies is out of range")
    # Without a files_id, a member that has left counts as away.
    rumors, silent = [], dict(saved.get("silent", ()))
    for at, boot, files in saved["members"]:
        member = Member(address=at, boot=boot, state=LEFT, files_id=files or None, least_copies=1)
        member.machine = silent.get(at, 0)
        rumors.append(rumor_of(member).raw)
    etcd = EtcdSettings(int(revision), str(document), int(copies))
    counted = list(map(str, saved.get("counted", ())))
    serial, journal_of = int(saved.get("serial", 0)), int(saved.get("journal_of", 0))
    return _Saved(serial, rumors, etcd, counted, journal_of)
