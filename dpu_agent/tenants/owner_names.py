"""The names behind the 64-bit ids by which files, backups and offers tell a block's owner.

An id stands for a namespace. Up to release 0.4.0 it stood for a tenant, as it still does where a
namespace's name cannot be saved. The id of a tenant without a slash needs no name, because whoever
asks for that tenant or a part of it can compute the id.

Invariants:
- ``keep`` returns True only once some mirror of ``owners.log`` has the name that an id needs.
- An id stands for one name.
"""

from __future__ import annotations

import json
import logging
import os
import re
import zlib
from collections.abc import Container, Iterable
from contextlib import suppress
from functools import partial
from hashlib import blake2b
from pathlib import Path
from typing import NamedTuple

from dpu_agent.base.durable_files import write_durably
from dpu_agent.base.mirrored_file import MAX_FILE_BYTES, Mirrors
from dpu_agent.data.fairness.terms import tenant_digest
from kvlane.control.v1 import control_pb2
from kvlane.limits import MAX_OWNER_NAMES
from kvlane.namespace import Namespace

FILE_NAME = "owners.log"
_HEAD = b"kvlane owners 1\n"
_HASH_BITS, _NAMESPACE_TAG = 48, 0x4E53
_DIGEST = re.compile(r" [0-9a-f]{8}\b")

_log = logging.getLogger(__name__)


def tenant_id(name: str) -> int:
    """Return the id of a tenant; 0 stands for none."""
    return tenant_digest(name)[0] % (1 << 64) or 1


def namespace_id(name: str) -> int:
    """Return the id of a namespace, which differs from that of a tenant of the same name."""
    return _NAMESPACE_TAG << _HASH_BITS | tenant_digest(name)[1] % (1 << _HASH_BITS)


def has_tag(owner_id: int) -> bool:
    """Return whether an id without a name may be that of a namespace whose name is lost."""
    return owner_id >> _HASH_BITS == _NAMESPACE_TAG


class OwnerName(NamedTuple):
    """What an id stands for."""

    id: int
    name: str = ""
    """Empty if the blocks may be anybody's."""
    engine: str = ""
    """The same text for all ranks of an engine that has several."""

    @classmethod
    def of_tenant(cls, name: str) -> OwnerName:
        """Name the blocks of any namespace that a tenant covers."""
        return cls(tenant_id(name), name)

    @classmethod
    def of_namespace(cls, name: str, engine: str = "") -> OwnerName:
        """Name the blocks of one namespace."""
        return cls(namespace_id(name), name, engine)

    @classmethod
    def parse(cls, message: control_pb2.OwnerName) -> OwnerName:
        """Read a message. A name that does not give its id counts as none."""
        if message.id in (namespace_id(message.name), tenant_id(message.name)):
            return cls(message.id, message.name, message.engine)
        return cls(message.id)

    @property
    def message(self) -> control_pb2.OwnerName:
        """The form in backups and offers."""
        return control_pb2.OwnerName(id=self.id, name=self.name, engine=self.engine)

    @property
    def is_namespace(self) -> bool:
        """Whether the name is that of a namespace, and not of a tenant."""
        return self.id == namespace_id(self.name)


def engine_of(namespace: Namespace) -> str:
    """Return ``OwnerName.engine``."""
    sizes = namespace.tensor_size, namespace.pipeline_size, namespace.context_size
    if max(sizes) == 1:
        return ""
    kind = namespace.model, namespace.weights_version, namespace.kv_dtype, namespace.block_tokens
    text = json.dumps([_DIGEST.sub("", namespace.name), sizes, kind])
    return blake2b(text.encode(), digest_size=8).hexdigest()


class OwnerNames(Mirrors):
    """The names that an agent knows, and the file with those that its SSD files need.

    The file has a line for each name, so a new one costs one append. Any thread may call.
    """

    def __init__(self) -> None:
        super().__init__(FILE_NAME, ())
        self._known: dict[int, OwnerName] = {}
        self._kept: dict[int, OwnerName] = {}
        self._unsaved: set[int] = set()
        """The kept names that no mirror has taken yet."""
        self._content = bytearray(_HEAD)
        self.is_full = False
        """Whether a name has found no room in the file."""

    def get(self, owner_id: int) -> OwnerName | None:
        """Return what an id stands for; None for some tenant without a slash."""
        may_be_anybody = not owner_id or has_tag(owner_id)
        return self._known.get(owner_id, OwnerName(owner_id) if may_be_anybody else None)

    def listed(self) -> list[OwnerName]:
        """Return all known names."""
        return [each for each in self._known.copy().values() if each.name]

    def among(self, ids: set[int]) -> list[OwnerName]:
        """Return what is known of some ids."""
        return [self._known[each] for each in sorted(self._known.keys() & ids)]

    def learn(self, names: Iterable[OwnerName]) -> None:
        """Note names in memory. Of two names with one id, the first stays."""
        for new in names:
            old = self._known.get(new.id)
            if old is None or not old.name or (old.name == new.name and new.engine):
                self._known[new.id] = new

    def keep(self, owner_id: int) -> bool:
        """Make the name of an id durable, which may block; return whether files may have the id."""
        name = self._known.get(owner_id)
        if not self.paths or name is None:
            return True
        if self._kept.get(owner_id) != name:
            if name.name and "/" not in name.name and not name.is_namespace:
                return True
            with self._lock:
                self._add(name)
        return owner_id in self._kept and owner_id not in self._unsaved

    def _add(self, name: OwnerName) -> None:
        if name.id not in self._kept:
            if len(self._kept) >= MAX_OWNER_NAMES:
                self.is_full = True
                return
            self._unsaved.add(name.id)
        self._kept[name.id] = name
        self._content += (line := _line_of(name))
        for path in self.paths:
            if path not in self._failed and self._try(partial(self._append, line), path):
                self._unsaved.clear()

    def _append(self, line: bytes, path: Path) -> None:
        with suppress(FileNotFoundError), path.open("r+b") as file:
            if file.seek(0, os.SEEK_END) == len(self._content) - len(line):
                file.write(line)
                file.flush()
                os.fdatasync(file.fileno())
                return
        write_durably(path, bytes(self._content))

    def read(self, folders: Iterable[str]) -> None:
        """Take the sound lines of all mirrors. This writes nothing."""
        with self._lock:
            self.paths = [Path(folder, FILE_NAME) for folder in folders if folder]
            names = [name for path in self.paths for name in _names_in(path)]
            self.learn(names)
            self._set_kept([*self._kept, *(each.id for each in names)])

    @property
    def is_crowded(self) -> bool:
        """Whether ``retain`` is worth a look at all records."""
        return len(self._kept) > MAX_OWNER_NAMES // 2

    def retain(self, ids: Container[int]) -> None:
        """Drop all other names from the file, at the next ``scrub``."""
        with self._lock:
            self._set_kept([each for each in self._kept if each in ids])

    def _set_kept(self, ids: Iterable[int]) -> None:
        self._kept = {each: self._known[each] for each in ids}
        self._content = bytearray(_HEAD + b"".join(map(_line_of, self._kept.values())))

    def _differs(self, path: Path) -> bool:
        try:
            return _bytes_of(path) != self._content
        except OSError:
            return True

    def _write_mirror(self, path: Path) -> bool:
        if is_written := self._try(partial(write_durably, content=bytes(self._content)), path):
            self._unsaved.clear()
        return is_written


def _line_of(name: OwnerName) -> bytes:
    text = json.dumps(name).encode()
    return b"%08x %b\n" % (zlib.crc32(text), text)


def _bytes_of(path: Path) -> bytes:
    with path.open("rb") as file:
        return file.read(min(path.stat().st_size, MAX_FILE_BYTES))


def _names_in(path: Path) -> list[OwnerName]:
    """The last line lacks its end after a crash, before any block had its id."""
    try:
        lines = _bytes_of(path)[len(_HEAD) :].split(b"\n")
    except FileNotFoundError:
        return []
    except OSError as error:
        _log.warning("%s is unreadable (%s); check the disk", path, error.strerror)
        return []
    parts = [line.partition(b" ") for line in lines]
    sound = [text for crc, _, text in parts if crc == b"%08x" % zlib.crc32(text)]
    if len(sound) < len(lines) - 1:
        _log.warning("%s is damaged, so it may lack names; check the disk", path)
    return [OwnerName(*json.loads(text)) for text in sound]
