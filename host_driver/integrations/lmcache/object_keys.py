"""Turns batches of LMCache's object keys into block keys."""

from __future__ import annotations

from array import array
from collections.abc import Iterator, Sequence
from typing import Any, Protocol

import numpy as np
from numpy.typing import NDArray

from host_driver.integrations.key_batches import adopted_keys
from kvlane.capsule import KeyArray
from kvlane.customers import customer_id, mark_keys
from kvlane.keys import adopted_key
from kvlane.limits import KEY_BYTES

_RANK_BYTES = 8
_MOST_SCOPES = 1 << 16
_USUAL_TYPES = ("uint8", "bfloat16", "float32")
"""One element type of each size. An object's length tells them apart, so keys omit them."""


class ObjectKey(Protocol):
    """The fields of LMCache's keys."""

    @property
    def chunk_hash(self) -> bytes:
        """Hash of all tokens up to the end of the chunk."""

    @property
    def model_name(self) -> str:
        """The model's name, which never contains ``@``."""

    @property
    def kv_rank(self) -> int:
        """World sizes and ranks in one number."""

    @property
    def object_group_id(self) -> int:
        """The group of layers that the object holds."""

    @property
    def cache_salt(self) -> str:
        """The owner's salt, which never contains ``@``."""

    def to_encoded_object_key(self) -> Any:
        """Return the key as LMCache's listings show it."""


class KeyMaker:
    """Makes block keys from the full value of every field. Thread-safe."""

    def __init__(
        self, root: bytes, kv_dtype: str = "", tenant: str | None = None, gpu: str = ""
    ) -> None:
        """``kv_dtype`` is the element type that ``root`` names, if any. ``gpu`` names raw bytes.

        With a ``tenant``, which may be empty, each key carries the customer of its salt.
        """
        self._root, self._tenant, self._gpu = root, tenant, gpu
        self._usual_types = {*_USUAL_TYPES, kv_dtype}
        self._types: dict[tuple[str, int], str] = {}
        """The end of the scope of each model and group: unusual element types, and the GPU."""
        self._roots: dict[str, bytes] = {}
        """The root key of each combination of model, group, salt, hash length and types."""
        adopted_keys(root, np.zeros((1, _RANK_BYTES), np.uint8))  # compiled now, not in a lookup

    def learn_types(self, model: str, group: int, dtypes: Sequence[Any]) -> None:
        """Note a group's element types, which LMCache's keys omit. Raw bytes depend on the GPU."""
        names = [str(dtype).removeprefix("torch.") for dtype in dtypes]
        is_usual = self._usual_types.issuperset(names)
        gpu = self._gpu if "uint8" in names else ""
        self._types[model, group] = "" if is_usual and not gpu else "@" + ",".join(names) + gpu

    def keys_of(self, objects: Sequence[ObjectKey]) -> KeyArray:
        """Return a block key for each object key; ``objects`` must not be empty."""
        # One comprehension per field is twice as fast as one attrgetter for all.
        models = [each.model_name for each in objects]
        groups = [each.object_group_id for each in objects]
        salts = [each.cache_salt for each in objects]
        ranks = [each.kv_rank for each in objects]
        hashes = [each.chunk_hash for each in objects]
        lengths = list(map(len, hashes))
        if _have_one_value_each(models, groups, salts, lengths):
            return self._keys_in((models[0], groups[0], salts[0], lengths[0]), ranks, hashes)
        keys = np.empty((len(objects), KEY_BYTES), np.uint8)
        scopes = list(zip(models, groups, salts, lengths, strict=True))
        for scope in set(scopes):
            chosen = [i for i, each in enumerate(scopes) if each == scope]
            columns = [ranks[i] for i in chosen], [hashes[i] for i in chosen]
            keys[chosen] = self._keys_in(scope, *columns)
        return keys

    def _keys_in(
        self, scope: tuple[str, int, str, int], ranks: Sequence[int], hashes: Sequence[bytes]
    ) -> KeyArray:
        keys = adopted_keys(self._root_of(*scope), *_columns(ranks, hashes))
        if self._tenant is not None and (salt := scope[2]):
            mark_keys(keys, customer_id(self._tenant, salt))
        return keys

    def _root_of(self, model: str, group: int, salt: str, length: int) -> bytes:
        scope = f"{model}@{group}@{salt}@{length}{self._types.get((model, group), '')}"
        root = self._roots.get(scope)
        if root is None:
            if len(self._roots) >= _MOST_SCOPES:  # each user may have a salt
                self._roots = {}
            root = self._roots[scope] = adopted_key(self._root, scope.encode())
        return root


def _have_one_value_each(*columns: Sequence[object]) -> bool:
    return all(column.count(column[0]) == len(column) for column in columns)


def _columns(ranks: Sequence[int], hashes: Sequence[bytes]) -> Iterator[NDArray[np.uint8]]:
    """Yield the ranks, then the hashes, as byte arrays with one row per key."""
    for octets in (array("q", ranks), b"".join(hashes)):
        yield np.frombuffer(octets, np.uint8).reshape(len(ranks), -1)
