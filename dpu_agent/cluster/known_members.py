"""The file in which a member notes the others, so that a restart hides none that is away."""

from __future__ import annotations

import asyncio
import json
import logging
from collections.abc import Sequence
from pathlib import Path

from dpu_agent.config import AgentConfig
from dpu_agent.offload.key_files import write_durably
from dpu_agent.tiers.nvme import readable_directories
from kvlane.cluster.roster import LEFT, Roster, rumor_of
from kvlane.cluster.v1.gossip_pb2 import Member
from kvlane.errors import StorageError

_NAME, _FORMAT = "members.json", 1
_RETRY_S = 5.0
_log = logging.getLogger(__name__)


class KnownMembers:
    """Each directory of the agent has a copy of the file; without one, nothing is noted."""

    def __init__(self, config: AgentConfig) -> None:
        """Read the files, or raise ``StorageError``."""
        folders = [*readable_directories(config.nvme).split(":"), config.state.directory]
        self._paths = [Path(folder, _NAME) for folder in folders if folder]
        copies = [_read(path) for path in self._paths]
        # A crash or a failed write leaves older copies, which would bring back forgotten members.
        self._serial = max((serial for serial, _ in copies), default=0)
        self.rumors = [each for serial, some in copies if serial == self._serial for each in some]
        """The noted members as away, in an incarnation that any word of them outranks."""
        self.changed, self._saving = asyncio.Event(), asyncio.Lock()
        self._written: list[tuple[str, int, int]] | None = None

    async def follow(self, roster: Roster) -> None:
        """Write the files whenever ``changed`` is set."""
        while self._paths:
            await self.changed.wait()
            self.changed.clear()
            if not await self.save(roster):
                await asyncio.sleep(_RETRY_S)
                self.changed.set()

    async def save(self, roster: Roster) -> bool:
        """Write the files if the members have changed; return False if no copy took that."""
        async with self._saving:
            others = [roster.members[each] for each in sorted({*roster.peers, *roster.away()})]
            listed = [(each.address, each.boot, each.member.files_id) for each in others]
            if self._paths and listed != self._written:
                self._serial, self._written = self._serial + 1, None
                text = json.dumps({"format": _FORMAT, "serial": self._serial, "members": listed})
                if not await asyncio.to_thread(_write, self._paths, text):
                    return False
                self._written = listed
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


def _read(path: Path) -> tuple[int, list[bytes]]:
    """Return a copy's serial number, which earlier releases left out, and its rumors."""
    try:
        saved = json.loads(path.read_bytes())
        if saved["format"] == _FORMAT:
            # Without a files_id, a member that has left counts as away.
            return int(saved.get("serial", 0)), [
                rumor_of(Member(address=at, boot=boot, state=LEFT, files_id=files or None)).raw
                for at, boot, files in saved["members"]
            ]
    except FileNotFoundError:
        return 0, []
    except (OSError, ValueError, LookupError, TypeError, OverflowError):
        pass
    raise StorageError(
        f"{path} is unreadable, damaged or of a newer release; delete it while all others run"
    )
