"""The record of clears, from which engines learn that their blocks were cleared.

An engine has copies of cleared blocks, and would store them again. So a clear ends the engines'
sessions, admits none until its blocks are gone, and then tells each new one a higher generation.

Two records merge into one that has the clears of both, so files and nodes may tell theirs in any
order. A generation is the time of its clear, and a record has every clear since its start.

Generations may cover more than was cleared. So the record also has each **removal**, which tells
exactly what a clear took, and when it ended.
"""

from __future__ import annotations

import asyncio
import logging
import os
import threading
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from contextlib import contextmanager
from functools import reduce
from pathlib import Path
from types import MappingProxyType
from typing import Any, NamedTuple
from urllib.parse import quote

from dpu_agent.base.environment import THIS_MACHINE
from dpu_agent.base.interface import Applicant
from dpu_agent.base.mirrored_file import FileFormat, MirroredFile
from dpu_agent.base.tenant_names import names_of
from dpu_agent.config import AgentConfig
from dpu_agent.data.fairness.terms import SessionTerms
from kvlane.base.settings.config import parse_endpoint
from kvlane.control.v1.control_pb2 import ClearTimes
from kvlane.errors import DrainingError, StorageFormatError
from kvlane.limits import MAX_CLEARED_NAMES

_FORMAT = FileFormat("generations.json", version=2, first_with_checksum=1)
ALL = ""
"""The name that covers every namespace."""
_LOOK_EVERY_S = 0.02
_MOST_LOOKS = 50

_log = logging.getLogger(__name__)


def is_covered(namespace: str, names: Collection[str]) -> bool:
    """Return whether any of some names covers a namespace."""
    return any(name in names for name in (ALL, *names_of(namespace)))


def state_folder(config: AgentConfig) -> Path | None:
    """Make the folder for an agent's record, or return None if it can have none.

    The agents of a user share the default folder, also among machines, so their addresses tell them
    apart. One that takes any free port would not find its record again.
    """
    host, port = parse_endpoint(config.control.listen)
    if config.state.directory:
        folder = Path(config.state.directory, "clears", str(port))
    elif port:
        name = quote(f"{THIS_MACHINE.host_name()}-{host}-{port}", safe="")
        folder = _default_state_directory() / "clears" / name
    else:
        return None
    try:
        folder.mkdir(0o700, parents=True, exist_ok=True)
    except OSError as error:
        _log.info("%s cannot keep the record of clears (%s); set state.directory", folder, error)
        return None
    return folder


def _default_state_directory() -> Path:
    """systemd names a unit's folders in ``STATE_DIRECTORY``."""
    if of_unit := os.environ.get("STATE_DIRECTORY", "").partition(":")[0]:
        return Path(of_unit)
    of_user = os.environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")
    return Path("/", of_user, "kvlane")


class Record(NamedTuple):
    """The generation of each cleared name. A namespace has the highest of those that cover it."""

    start_ms: int
    by_name: Mapping[str, int]
    removals: Mapping[str, int] = MappingProxyType({})
    """The Unix milliseconds at which each of the newest removals last ended, by its text."""

    @property
    def highest(self) -> int:
        """The last generation."""
        return max(self.by_name.values(), default=0)

    def may_lack_removals_since(self, time_ms: int) -> bool:
        """Return whether newer removals may have displaced some that ended after a time."""
        return len(self.removals) >= MAX_CLEARED_NAMES and min(self.removals.values()) >= time_ms

    def merged(self, other: Record) -> Record:
        """Return the record that has the clears of both."""
        both = _highest_of(self.by_name, other.by_name)
        of_all = both.get(ALL, 0)
        by_name = {name: each for name, each in both.items() if name == ALL or each > of_all}
        if len(by_name) > MAX_CLEARED_NAMES:
            by_name = {ALL: max(by_name.values())}
        removals = _highest_of(self.removals, other.removals)
        newest = sorted(removals.items(), key=lambda item: item[::-1])[-MAX_CLEARED_NAMES:]
        return Record(min(self.start_ms, other.start_ms), by_name, dict(newest))


def _highest_of(ours: Mapping[str, int], theirs: Mapping[str, int]) -> dict[str, int]:
    return {name: max(ours.get(name, 0), theirs.get(name, 0)) for name in (*ours, *theirs)}


class Generations:
    """An agent's record, with its files. Its changes block, in any thread."""

    def __init__(self, folders: Iterable[Path | None] = ()) -> None:
        """Each of the ``folders`` gets a mirror."""
        self.file = MirroredFile(_FORMAT, [str(each) for each in folders if each], _parse)
        self._closed = Counter[str]()
        self._lock = threading.Lock()
        self.record = Record(THIS_MACHINE.wall_ms(), {})
        try:
            self.record = reduce(Record.merged, self.file.read(), self.record)
        except StorageFormatError as error:
            _log.warning("%s, so the record of clears begins anew; check the disk", error)
        self._is_lasting = self._write()

    async def admit(self, who: Applicant) -> int:
        """Return an engine's generation, or raise ``DrainingError`` if its clear goes on."""
        if not who.follows_clears:
            return 0
        namespace = who.namespace
        for _ in range(_MOST_LOOKS):
            if not is_covered(namespace, self._closed):
                by_name = self.record.by_name
                return max(by_name.get(name, 0) for name in (ALL, *names_of(namespace)))
            await asyncio.sleep(_LOOK_EVERY_S)
        raise DrainingError(f"namespace {namespace!r} is being cleared; connect again later")

    def told(self, generation: int, terms: SessionTerms) -> tuple[int, int, ClearTimes]:
        """Return the fields of a new session that tell of clears, from the result of ``admit``."""
        start_ms, period_ms = self.record.start_ms, 1000 * terms.store_period * terms.max_age_s
        times = ClearTimes(
            start_ms=start_ms, cleared_ms=max(generation, period_ms), now_ms=THIS_MACHINE.wall_ms()
        )
        return terms.generation(generation), 0 if self._is_lasting else start_ms, times

    @contextmanager
    def closed(self, names: Collection[str]) -> Iterator[None]:
        """Admit no engine to the namespaces that some names cover."""
        self._closed = self._closed + Counter(names)
        try:
            yield
        finally:
            self._closed = self._closed - Counter(names)

    def learn(self, other: Record) -> set[str]:
        """Merge another record, and return the names whose generation has risen."""
        with self._lock:
            former, self.record = self.record, self.record.merged(other)
            if self.record != former:
                self._write()
            return {name for name, _ in self.record.by_name.items() - former.by_name.items()}

    def add(self, removals: Mapping[str, int]) -> None:
        """Merge some removals."""
        self.learn(Record(self.record.start_ms, {}, removals))

    def advance(self, names: Collection[str], least: int) -> bool:
        """Give names a new generation. Return False if the files keep a record that lacks it.

        A node that has ended the same clear may have told ``least`` already.
        """
        with self._lock:
            highest = self.record.highest
            generation = least if least >= highest else highest + 1
            cleared = Record(self.record.start_ms, dict.fromkeys(names, generation))
            self.record = self.record.merged(cleared)
            return self._write() or not self.file.paths

    def _write(self) -> bool:
        start_ms, by_name, removals = self.record
        return self.file.write(
            {"start": start_ms, "generations": by_name, "removals": {**removals}}
        )


def _parse(saved: dict[str, Any]) -> Record:
    by_name = {str(name): int(generation) for name, generation in saved["generations"].items()}
    removals = {str(text): int(end_ms) for text, end_ms in saved.get("removals", {}).items()}
    return Record(int(saved["start"]), by_name, removals)
