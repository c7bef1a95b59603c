"""The file in which a member notes the others, and the shared settings from etcd.

So a restart hides no member that is away, and changes no setting while etcd is unreachable.
"""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from dpu_agent.config import AgentConfig
from dpu_agent.offload.key_files import write_durably
from dpu_agent.tiers.nvme import readable_directories
from kvlane.cluster.limits import MAX_COPIES
from kvlane.cluster.roster import LEFT, Roster, rumor_of
from kvlane.cluster.v1.gossip_pb2 import Member
from kvlane.errors import StorageError

_NAME, _FORMAT = "members.json", 2
_FORMAT_WITHOUT_SETTINGS = 1
_RETRY_S = 5.0
_log = logging.getLogger(__name__)


class EtcdSettings(NamedTuple):
    """The last valid document from etcd."""

    revision: int = 0
    document: str = ""
    copies: int = 0
    """The number of copies that a document has last named; 0 for none."""


class _Saved(NamedTuple):
    serial: int = 0
    rumors: Sequence[bytes] = ()
    etcd: EtcdSettings = EtcdSettings()
    counted: Sequence[str] = ()


class KnownMembers:
    """Each directory of the agent has a copy of the file; without one, nothing is noted."""

    def __init__(self, config: AgentConfig) -> None:
        """Read the files, or raise ``StorageError``."""
        folders = [*readable_directories(config.nvme).split(":"), config.state.directory]
        self._paths = [Path(folder, _NAME) for folder in folders if folder]
        copies = [_read(path) for path in self._paths]
        # A crash or a failed write leaves older copies, which would bring back forgotten members.
        newest = max(copies, key=lambda copy: copy.serial, default=_Saved())
        self._serial = newest.serial
        self.etcd = newest.etcd
        self.counted = newest.counted
        """The addresses of the members that make up the cluster's size."""
        current = [copy for copy in copies if copy.serial == newest.serial]
        self.rumors = [rumor for copy in current for rumor in copy.rumors]
        """The noted members as away, in an incarnation that any word of them outranks."""
        self.changed, self._saving = asyncio.Event(), asyncio.Lock()
        self._written: Mapping[str, object] | None = None

    async def follow(self, roster: Roster) -> None:
        """Write the files whenever ``changed`` is set."""
        while self._paths:
            await self.changed.wait()
            self.changed.clear()
            is_saved = False
            try:
                is_saved = await self.save(roster)
            finally:
                if not is_saved:
                    self.changed.set()
            if not is_saved:
                await asyncio.sleep(_RETRY_S)

    async def save(self, roster: Roster) -> bool:
        """Write the files if their content has changed; return False if no copy took that."""
        async with self._saving:
            others = [roster.members[each] for each in sorted({*roster.peers, *roster.away()})]
            listed = [(each.address, each.boot, each.member.files_id) for each in others]
            counted = sorted({each.address for each in others}.intersection(self.counted))
            content = {"members": listed, "etcd": self.etcd, "counted": counted}
            if self._paths and content != self._written:
                self._serial, self._written = self._serial + 1, None
                text = json.dumps({"format": _FORMAT, "serial": self._serial, **content})
                if not await asyncio.to_thread(_write, self._paths, text):
                    return False
                self._written = content
            return True


def _write(paths: Sequence[Path], text: str) -> bool:
    """Return whether some copy is written."""
    errors = []
    for path in paths:
        try:
            write_durably(path, text)
        except OSError as error:
            errors.append(error)
    if len(errors) == len(paths):
        _log.warning("the list of members is not saved (%s); check the disk", errors[0])
    return len(errors) < len(paths)


def _read(path: Path) -> _Saved:
    """Read one copy. Earlier releases left out the serial number."""
    try:
        saved = json.loads(path.read_bytes())
        revision, document, copies = saved["etcd"] if saved["format"] == _FORMAT else EtcdSettings()
        if saved["format"] in (_FORMAT_WITHOUT_SETTINGS, _FORMAT) and 0 <= copies <= MAX_COPIES:
            # Without a files_id, a member that has left counts as away.
            rumors = [
                rumor_of(Member(address=at, boot=boot, state=LEFT, files_id=files or None)).raw
                for at, boot, files in saved["members"]
            ]
            etcd = EtcdSettings(int(revision), str(document), int(copies))
            counted = list(map(str, saved.get("counted", ())))
            return _Saved(int(saved.get("serial", 0)), rumors, etcd, counted)
    except FileNotFoundError:
        return _Saved()
    except (OSError, ValueError, LookupError, TypeError, OverflowError):
        pass
    raise StorageError(
        f"{path} is unreadable, damaged or of a newer release; delete it while all others run"
    )
