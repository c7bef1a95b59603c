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
        self.rumors = [rumor for path in self._paths for rumor in _read(path)]
        """The noted members as away, in an incarnation that any word of them outranks."""
        self.changed = asyncio.Event()

    async def follow(self, roster: Roster) -> None:
        """Write the files whenever ``changed`` is set."""
        written = ""
        while self._paths:
            await self.changed.wait()
            self.changed.clear()
            others = [roster.members[each] for each in sorted({*roster.peers, *roster.away()})]
            listed = [[each.address, each.boot, each.member.files_id] for each in others]
            if (text := json.dumps({"format": _FORMAT, "members": listed})) == written:
                continue
            if await asyncio.to_thread(_write, self._paths, text):
                written = text
            else:
                await asyncio.sleep(_RETRY_S)
                self.changed.set()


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


def _read(path: Path) -> list[bytes]:
    try:
        saved = json.loads(path.read_bytes())
        if saved["format"] == _FORMAT:
            # Without a files_id, a member that has left counts as away.
            return [
                rumor_of(Member(address=at, boot=boot, state=LEFT, files_id=files or None)).raw
                for at, boot, files in saved["members"]
            ]
    except FileNotFoundError:
        return []
    except (OSError, ValueError, LookupError, TypeError):
        pass
    raise StorageError(
        f"{path} is unreadable, damaged or of a newer release; delete it while all others run"
    )
