"""The generations by which engines learn that their blocks were cleared.

An engine has copies of cleared blocks, and would store them again. So a clear ends the engines'
sessions, admits none until its blocks are gone, and then tells each new one a higher generation.

The record of clears begins with the agent's files, or without files at each start. An engine cannot
learn of clears from before that, so it takes each record that is new to it for a clear.
"""

from __future__ import annotations

import asyncio
import logging
from collections import Counter
from collections.abc import Collection, Iterable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from dpu_agent.base.environment import THIS_MACHINE
from dpu_agent.base.interface import Applicant
from dpu_agent.base.mirrored_file import FileFormat, MirroredFile
from dpu_agent.base.tenant_names import names_of
from kvlane.errors import DrainingError, StorageFormatError
from kvlane.limits import MAX_CLEARED_NAMES

_FORMAT = FileFormat("generations.json", version=1, first_with_checksum=1)
_ALL = ""
_LOOK_EVERY_S = 0.02
_MOST_LOOKS = 50

_log = logging.getLogger(__name__)


def is_covered(namespace: str, names: Collection[str]) -> bool:
    """Return whether any of some names covers a namespace. The empty one covers all."""
    return any(name in names for name in (_ALL, *names_of(namespace)))


class Generations:
    """The generation of each cleared name. A namespace has the highest of those that cover it."""

    def __init__(self, neighbours: Iterable[Path] = ()) -> None:
        """The file gets a mirror beside each of the ``neighbours``."""
        self.file = MirroredFile(_FORMAT, [str(each.parent) for each in neighbours], _parse)
        self._closed = Counter[str]()
        self._by_name: dict[str, int] = {}
        self.start = THIS_MACHINE.wall_ms()
        """The time at which the record began, by which engines recognise it."""
        try:
            if copies := self.file.read():
                self.start, self._by_name = max(copies, key=lambda copy: _highest(copy[1]))
        except StorageFormatError as error:
            _log.warning("%s, so all engines drop their caches; check the disk", error)
            self._by_name = {_ALL: self.start}
        self._write()

    def is_closed(self, namespace: str) -> bool:
        """Return whether a clear keeps the engines of a namespace out."""
        return is_covered(namespace, self._closed)

    async def admit(self, who: Applicant) -> int:
        """Return an engine's generation, or raise ``DrainingError`` if its clear goes on."""
        if not who.follows_clears:
            return 0
        namespace = who.namespace
        for _ in range(_MOST_LOOKS):
            if not self.is_closed(namespace):
                return max(self._by_name.get(name, 0) for name in (_ALL, *names_of(namespace)))
            await asyncio.sleep(_LOOK_EVERY_S)
        raise DrainingError(f"namespace {namespace!r} is being cleared; connect again later")

    @contextmanager
    def closed(self, names: Collection[str]) -> Iterator[None]:
        """Admit no engine to the namespaces that some names cover."""
        self._closed = self._closed + Counter(names)
        try:
            yield
        finally:
            self._closed = self._closed - Counter(names)

    def advance(self, names: Collection[str], least: int) -> bool:
        """Give names a new generation, and return False if no file takes it. This blocks."""
        generation = max(least, _highest(self._by_name) + 1)
        by_name = self._by_name | dict.fromkeys(names, generation)
        is_for_all = _ALL in names or len(by_name) > MAX_CLEARED_NAMES
        self._by_name = {_ALL: generation} if is_for_all else by_name
        return self._write() or not self.file.paths

    def _write(self) -> bool:
        return self.file.write({"start": self.start, "generations": self._by_name})


def _highest(by_name: dict[str, int]) -> int:
    return max(by_name.values(), default=0)


def _parse(saved: dict[str, Any]) -> tuple[int, dict[str, int]]:
    by_name = {str(name): int(generation) for name, generation in saved["generations"].items()}
    return int(saved["start"]), by_name
