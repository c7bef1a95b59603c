"""The data keys that an agent's blocks may need, so that it notices their loss.

Each directory of the nvme tier has a list of their ids, which a start writes, and a log of the
later ones. The frames cannot tell: reading them all takes long, and a host can store a block that
looks like one.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

from dpu_agent.base.mirrored_file import FileFormat, MirroredFile
from dpu_agent.base.mirrored_lines import MirroredLines
from dpu_agent.offload.missing_keys import MissingKeys
from kvlane.errors import ConfigError, StorageError, StorageFormatError

if TYPE_CHECKING:
    from dpu_agent.offload.key_directory import KeyDirectory

_FORMAT = FileFormat("needed-keys.json", version=2, first_with_checksum=2)
_log = logging.getLogger(__name__)


class NeededKeys:
    """The ids by namespace. Any thread may call."""

    def __init__(self, directories: str = "") -> None:
        """``directories`` is the setting of the nvme tier; no sound list raises ConfigError."""
        self._directories = directories
        self.file = MirroredFile(_FORMAT, directories.split(":"), _parse)
        self.log = MirroredLines("needed-keys.log", directories.split(":"))
        self.missing = MissingKeys()
        used = [path for path in self.file.paths if any(path.parent.glob("segment-*"))]
        try:
            lists = self.file.read(used)
        except StorageFormatError as error:
            raise ConfigError(
                f"{error}; check its owner and the release, or remove it from all directories"
            ) from None
        self._has_blocks = bool(used)
        self.has_earlier_blocks = bool(used and not lists)
        """True if the files are from an agent that kept no list."""
        self._lock = threading.Lock()
        self._ids: dict[str, frozenset[bytes]] = {}
        self._namespaces: dict[bytes, str] = {}
        self._has_log = False
        logs = [each for each in self.log.paths if lists and each.with_name(_FORMAT.name) in used]
        for ids in *lists, *map(_parse, self.log.values_in(logs)):
            self._remember(ids)
        self._refused: dict[str, KeyDirectory] = {}

    @property
    def ids(self) -> Mapping[str, frozenset[bytes]]:
        """A copy of all ids."""
        return self._ids.copy()

    def namespace_of(self, key_id: bytes) -> str | None:
        """Return the namespace of a needed key."""
        return self._namespaces.get(key_id)

    def require_none(self) -> None:
        """Raise ``ConfigError`` unless an agent without keys can read all blocks."""
        if self._ids:
            raise ConfigError(
                f"{self._directories} may hold encrypted blocks, but this agent has no keys; set "
                f"offload.key_directory and offload.master_key_file again, or empty the directories"
            )

    def is_undecided(self, directory: KeyDirectory) -> bool:
        """Return whether only the blocks can tell if an empty key directory is new or lost."""
        return self._has_blocks and not self._ids and not directory.is_prepared()

    def require_all(self, directory: KeyDirectory) -> None:
        """Raise ``StorageError`` if the key directory lacks needed keys. This only reads."""
        if self._has_blocks and not directory.is_prepared():
            raise StorageError(
                f"{self._directories} may hold encrypted blocks, but {directory.path} has no keys; "
                f"mount or restore it. If they are lost, empty the nvme directories"
            )
        for namespace in sorted(self.ids):
            if cause := self._lack(directory, namespace):
                raise StorageError(_with_remedy(cause))

    def begin(self, directory: KeyDirectory) -> None:
        """Prepare the key directory, or raise ``StorageError`` if it lacks needed keys."""
        self.require_all(directory)
        directory.prepare()
        # The blocks may be from other members, or older than the list.
        present = directory.tenants() if self._has_blocks else []
        with self._lock:
            self._remember({keys.tenant: keys.wrapped for keys in present})
            self._write_list()

    def note(self, namespace: str, key_id: bytes) -> None:
        """Record a key before its first use."""
        self.missing.note_opened(key_id)
        if key_id not in self._namespaces:
            self.add({namespace: [key_id]})
            _log.info("%r uses a new data key; save the key directory again", namespace)

    def unknown_among(self, ids: set[bytes]) -> set[bytes]:
        """Return the ids that are not recorded."""
        return {each for each in ids if each not in self._namespaces}

    def note_copied(self, directory: KeyDirectory, ids: set[bytes]) -> set[bytes]:
        """Record the keys of other members' blocks, and return those that the index lacks."""
        for key_id in ids:
            if (namespace := directory.files.index.tenant_of(key_id)) is not None:
                self.add({namespace: [key_id]})
        return self.unknown_among(ids)

    def require(self, directory: KeyDirectory, namespace: str) -> None:
        """Raise ``StorageError`` if a namespace has lost keys, which a new key would conceal."""
        if cause := self._lack(directory, namespace):
            self._refused[namespace] = directory
            raise StorageError(_with_remedy(cause))

    def scrub(self, directory: KeyDirectory) -> list[str]:
        """Return an error's text for each namespace whose keys a start would miss."""
        errors = []
        for namespace in sorted(self.ids):
            try:
                self.require(directory, namespace)
            except StorageError as error:
                self._refused[namespace] = directory
                errors.append(str(error))
        return errors

    def causes(self) -> dict[str, str]:
        """Return the condition while a finding of ``require``, ``scrub`` or a read holds."""
        for namespace, directory in self._refused.copy().items():
            try:
                if cause := self._lack(directory, namespace):
                    return {"keys_missing": cause}
            except StorageError as error:
                return {"keys_refused": error.cause}
            del self._refused[namespace]
        return self.missing.causes()

    def _lack(self, directory: KeyDirectory, namespace: str) -> str:
        keys = directory.read(namespace)
        if self._ids.get(namespace, frozenset()) <= keys.ids:
            return ""
        return f"{directory.file_of(namespace)} lacks keys of the stored blocks of {namespace!r}"

    def add(self, more: Mapping[str, Iterable[bytes]]) -> None:
        """Record keys by namespace. A disk that refuses the record takes no blocks either."""
        with self._lock:
            new = {name: self.unknown_among(set(ids)) for name, ids in more.items()}
            if self._has_log and any(new.values()):
                self.log.append(_document_of(new))
            self._remember(new)
            if not self._has_log:
                self._write_list()

    def _remember(self, more: Mapping[str, Iterable[bytes]]) -> None:
        for name, ids in more.items():
            if own := self._ids.get(name, frozenset()).union(ids):
                self._ids[name] = own
                self._namespaces |= dict.fromkeys(own, name)

    def _write_list(self) -> None:
        """The former log stays until some list has its keys."""
        if self.file.write(_document_of(self._ids)) or not self.file.paths:
            self.log.replace(())
            self.log.scrub()
            self._has_log = True


def _with_remedy(cause: str) -> str:
    return (
        f"{cause}; restore the key directory, add a copy's keys with `kvlane keys merge COPY`, "
        f"or give the blocks up with "
        f"`kvlane keys destroy TENANT --config FILE` or by emptying the nvme directories"
    )


def _document_of(ids: Mapping[str, Iterable[bytes]]) -> dict[str, object]:
    return {"keys": {name: sorted(each.hex() for each in own) for name, own in ids.items()}}


def _parse(saved: dict[str, Any]) -> dict[str, list[bytes]]:
    return {name: list(map(bytes.fromhex, ids)) for name, ids in saved["keys"].items()}
