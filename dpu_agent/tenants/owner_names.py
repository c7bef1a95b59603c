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
import re
import threading
from collections.abc import Container, Iterable
from hashlib import blake2b
from pathlib import Path
from typing import NamedTuple

from dpu_agent.base.mirrored_lines import MirroredLines
from dpu_agent.data.fairness.terms import tenant_digest
from kvlane.control.v1 import control_pb2
from kvlane.limits import MAX_OWNER_NAMES
from kvlane.namespace import Namespace

FILE_NAME = "owners.log"
_HASH_BITS, _NAMESPACE_TAG = 48, 0x4E53
_DIGEST = re.compile(r" [0-9a-f]{8}\b")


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
    """An id with the name that it stands for."""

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


class OwnerNames(MirroredLines):
    """The names that an agent knows, and the file with those that its SSD files need.

    The file has a line for each name, so a new one costs one append. Any thread may call.
    """

    def __init__(self) -> None:
        super().__init__(FILE_NAME, ())
        self._known: dict[int, OwnerName] = {}
        self._kept: dict[int, OwnerName] = {}
        self._saves_before: dict[int, int] = {}
        """The result of ``append`` for each name that this run has added."""
        self._keeping = threading.Lock()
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
            with self._keeping:
                self._keep_new(name)
        return owner_id in self._kept and self.saves > self._saves_before.get(owner_id, -1)

    def _keep_new(self, name: OwnerName) -> None:
        if name.id in self._kept:  # its engine has become known
            self.append(name)
        elif len(self._kept) < MAX_OWNER_NAMES:
            self._saves_before[name.id] = self.append(name)
        else:
            self.is_full = True
            return
        self._kept[name.id] = name

    def read(self, folders: Iterable[str]) -> None:
        """Take the sound lines of all mirrors. This writes nothing."""
        with self._keeping:
            self.paths = [Path(folder, FILE_NAME) for folder in folders if folder]
            self.learn(names := [OwnerName(*each) for each in self.values_in(self.paths)])
            self._set_kept([*self._kept, *(each.id for each in names)])

    @property
    def is_crowded(self) -> bool:
        """Whether ``retain`` is worth a look at all records."""
        return len(self._kept) > MAX_OWNER_NAMES // 2

    def retain(self, ids: Container[int]) -> None:
        """Drop all other names from the file, at the next ``scrub``."""
        with self._keeping:
            self._set_kept([each for each in self._kept if each in ids])

    def _set_kept(self, ids: Iterable[int]) -> None:
        self._kept = {each: self._known[each] for each in ids}
        self.replace(self._kept.values())
