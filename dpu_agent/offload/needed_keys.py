"""The data keys that an agent's blocks may need, so that it notices their loss.

Each directory of the nvme tier has a list of their ids. The frames cannot tell: reading them all
takes long, and a host can store a block that looks like one.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any

from dpu_agent.base.mirrored_file import FileFormat, MirroredFile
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
        self.ids: Mapping[str, frozenset[bytes]] = {
            name: frozenset().union(*(ids.get(name, ()) for ids in lists))
            for name in set().union(*lists)
        }
        self._lock = threading.Lock()
        self._copied: set[bytes] = set()
        self._refused: dict[str, KeyDirectory] = {}

    def require_none(self) -> None:
        """Raise ``ConfigError`` unless an agent without keys can read all blocks."""
        if self.ids:
            raise ConfigError(
                f"{self._directories} may hold encrypted blocks, but this agent has no keys; set "
                f"offload.key_directory and offload.master_key_file again, or empty the directories"
            )

    def is_undecided(self, directory: KeyDirectory) -> bool:
        """Return whether only the blocks can tell if an empty key directory is new or lost."""
        return self._has_blocks and not self.ids and not directory.is_prepared()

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
        self.add({keys.tenant: keys.wrapped for keys in present})

    def note(self, namespace: str, key_id: bytes) -> None:
        """Record a key before its first use."""
        if key_id not in self.ids.get(namespace, ()):
            self.add({namespace: [key_id]})
            _log.info("%r uses a new data key; save the key directory again", namespace)

    def unknown_among(self, ids: set[bytes]) -> set[bytes]:
        """Return the ids that ``note_copied`` has not recorded yet."""
        return ids - self._copied

    def note_copied(self, directory: KeyDirectory | None, ids: set[bytes]) -> set[bytes]:
        """Record the keys of other members' blocks, and return those that this agent lacks."""
        for keys in directory.tenants() if directory else ():
            if own := ids & {*keys.wrapped, *keys.destroyed}:
                self.add({keys.tenant: own})
                self._copied |= own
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
        """Return the condition while a finding of ``require`` or ``scrub`` holds."""
        for namespace, directory in self._refused.copy().items():
            try:
                if cause := self._lack(directory, namespace):
                    return {"keys_missing": cause}
            except StorageError as error:
                return {"keys_refused": error.cause}
            del self._refused[namespace]
        return {}

    def _lack(self, directory: KeyDirectory, namespace: str) -> str:
        keys = directory.read(namespace)
        if self.ids.get(namespace, frozenset()) <= {*keys.wrapped, *keys.destroyed}:
            return ""
        return f"{directory.file_of(namespace)} lacks keys of the stored blocks of {namespace!r}"

    def add(self, more: Mapping[str, Iterable[bytes]]) -> None:
        """Record keys by namespace."""
        with self._lock:
            ids = {name: self.ids.get(name, frozenset()).union(own) for name, own in more.items()}
            ids = {**self.ids, **{name: own for name, own in ids.items() if own}}
            listed = {name: sorted(each.hex() for each in own) for name, own in ids.items()}
            self.file.write({"keys": listed})  # a disk that refuses it takes no blocks either
            self.ids = ids


def _with_remedy(cause: str) -> str:
    return (
        f"{cause}; restore the key directory, add a copy's keys with `kvlane keys merge COPY`, "
        f"or give the blocks up with "
        f"`kvlane keys destroy TENANT --config FILE` or by emptying the nvme directories"
    )


def _parse(saved: dict[str, Any]) -> dict[str, list[bytes]]:
    return {name: list(map(bytes.fromhex, ids)) for name, ids in saved["keys"].items()}
