"""Keys and blocks as a caller may pass them, turned into arrays of addresses and lengths."""

from __future__ import annotations

import ctypes
import sys
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from itertools import repeat
from operator import attrgetter
from typing import Any, NamedTuple, Protocol

import numpy as np
from numpy.typing import NDArray

from host_driver.config import require_whole
from host_driver.operations.typed_buffers import ELEMENT_TYPE, require_stored_type
from host_driver.regions._placement_kernels import (
    CONTIGUOUS,
    WRITEABLE,
    address_of,
    list_arrays,
    list_rows,
)
from kvlane.capsule import KeyArray
from kvlane.errors import ConfigError
from kvlane.keys import pack_keys
from kvlane.limits import KEY_BYTES, MAX_BLOCK_BYTES, MAX_TOKEN_POSITION
from kvlane.namespace import Namespace


class HasNumpy(Protocol):
    """A tensor that shares its memory with the array that ``numpy()`` returns (torch, CPU)."""

    def numpy(self) -> NDArray[Any]:
        """The same memory as an array."""


Keys = Sequence[bytes] | NDArray[np.uint8]
"""Block keys: a list of 32-byte keys, or an array of shape (n, 32)."""

OFFSET_LIMIT = 1 << 32
"""A capsule's offset field has 32 bits."""
_KEYS_FORM = (np.dtype(np.uint8), (KEY_BYTES,))
_nbytes_of, _has_objects = attrgetter("nbytes"), attrgetter("dtype.hasobject")

Blocks = Sequence[Any] | NDArray[Any]
"""Blocks: a list of buffers (bytes, arrays, CPU tensors), or one array with a row a block."""
Positions = Sequence[int] | NDArray[Any] | None
"""The position of each block's first token in its prompt."""


@dataclass(frozen=True, slots=True)
class BlockList:
    """Addresses and lengths of blocks in this process."""

    addrs: NDArray[np.int64]
    lengths: NDArray[np.int64]
    owners: Any
    """The objects that keep the memory alive and in place."""
    tokens: NDArray[np.uint32] | None = None
    """The position of each block's first token plus 1, where a STORE tells it."""

    def __len__(self) -> int:
        return len(self.addrs)

    def part(self, span: slice) -> BlockList:
        """Some of the blocks."""
        tokens = None if self.tokens is None else self.tokens[span]
        return BlockList(self.addrs[span], self.lengths[span], self.owners, tokens)

    def at(self, positions: Any) -> BlockList:
        """The same blocks with the position of each one's first token, unless that is None."""
        if positions is None:
            return self
        told = np.asarray(positions if len(self) or np.size(positions) else np.zeros(0, int))
        is_whole = told.shape == (len(self),) and told.dtype.kind in "iu"
        if not (is_whole and ((told >= 0) & (told <= MAX_TOKEN_POSITION)).all()):
            raise ConfigError(
                f"positions is unusable; pass {len(self)} integers of 0 to {MAX_TOKEN_POSITION}"
            )
        return BlockList(self.addrs, self.lengths, self.owners, told.astype(np.uint32) + 1)

    def octets(self, index: int) -> NDArray[np.uint8]:
        """The bytes of one block, as an array that does not keep them alive."""
        kind = ctypes.c_uint8 * int(self.lengths[index])
        return np.ctypeslib.as_array(kind.from_address(int(self.addrs[index])))


def key_array(keys: Keys) -> KeyArray:
    """Copy keys into a new (n, 32) array, so that the caller may reuse its own."""
    if not isinstance(keys, np.ndarray):
        _require_list(keys, "keys")
        return pack_keys(keys)
    if keys.dtype != np.uint8 or keys.ndim != 2 or keys.shape[1] != KEY_BYTES:
        raise ConfigError(
            f"keys must be uint8 of shape (n, {KEY_BYTES}), not {keys.dtype} of {keys.shape}"
        )
    copied: KeyArray = keys.copy(order="C")
    return copied


class KeyChains(NamedTuple):
    """Chains of keys, one behind the other."""

    keys: KeyArray
    ends: NDArray[np.int64]
    """The index after each chain's last key."""


def key_chains(chains: Sequence[Keys]) -> KeyChains:
    """Copy chains into one new array. Chains that are arrays cost no Python call each."""
    _require_list(chains, "chains")
    if not len(chains):
        return KeyChains(np.zeros((0, KEY_BYTES), np.uint8), np.zeros(0, np.int64))
    arrays: Sequence[Any] = chains
    are_arrays = set(map(type, chains)) == {np.ndarray}
    if not are_arrays or {(a.dtype, a.shape[1:]) for a in arrays} != {_KEYS_FORM}:
        arrays = [key_array(chain) for chain in chains]
    keys: KeyArray = np.concatenate(arrays)
    return KeyChains(keys, np.cumsum(np.fromiter(map(len, arrays), np.int64, len(arrays))))


def block_list(blocks: Blocks, *, name: str, writable: bool, least_bytes: int = 1) -> BlockList:
    """Return the blocks' addresses. ``ConfigError`` calls an unusable block ``name[i]``."""
    if isinstance(blocks, np.ndarray):
        return _rows_of(blocks, name, writable, least_bytes)
    _require_list(blocks, name)
    views = _views_of(list(blocks), name, writable)
    addrs = np.fromiter(map(id, views), np.int64, len(views))
    lengths = np.fromiter(map(_nbytes_of, views), np.int64, len(views))
    if (wrong := list_arrays(addrs, lengths, least_bytes, CONTIGUOUS | WRITEABLE * writable)) >= 0:
        _require_usable(views[wrong], f"{name}[{wrong}]", writable)
        _require_length(views[wrong].nbytes, f"{name}[{wrong}]", least_bytes)
    return BlockList(addrs, lengths, views)


def _views_of(items: list[Any], name: str, writable: bool) -> list[NDArray[Any]]:
    """View each item as an array. Lists of the usual kinds cost no Python call for each."""
    kinds = set(map(type, items))
    if kinds == {np.ndarray} and not any(map(_has_objects, items)):
        return items
    if kinds <= {bytearray, bytes}:
        return list(map(np.frombuffer, items, repeat(_KEYS_FORM[0])))
    return [view_of(item, f"{name}[{i}]", writable) for i, item in enumerate(items)]


def listed_blocks(blocks: Blocks, namespace: Namespace, quantised: str = "") -> BlockList:
    """Check and list the blocks of a STORE, which a pipeline may quantise as that type."""
    listed = block_list(blocks, name="blocks", writable=False)
    require_stored_type(listed.owners, quantised)
    if namespace.block_bytes:
        _require_lengths(listed, "blocks", listed.lengths == namespace.block_bytes, namespace)
    return listed


def listed_buffers(into: Blocks, namespace: Namespace, offset: int | None) -> BlockList:
    """Check and list the buffers of a RETRIEVE."""
    listed = block_list(into, name="into", writable=True)
    if offset is not None:
        require_whole("offset", offset)
        if not 0 <= offset < OFFSET_LIMIT:
            raise ConfigError(f"offset is {offset}; pass 0 to {OFFSET_LIMIT - 1}")
    elif namespace.block_bytes:
        _require_lengths(listed, "into", listed.lengths >= namespace.block_bytes, namespace)
    return listed


def require_one_each(key_count: int, blocks: BlockList, name: str) -> None:
    """Raise ``ConfigError`` unless each key has one buffer."""
    if key_count != len(blocks):
        raise ConfigError(f"{key_count} keys, but {name} has {len(blocks)} buffers")


def _require_lengths(
    blocks: BlockList, name: str, right: NDArray[np.bool_], namespace: Namespace
) -> None:
    wrong = np.flatnonzero(~right)
    if len(wrong):
        raise ConfigError(
            f"{name}[{wrong[0]}] has {blocks.lengths[wrong[0]]} bytes; blocks of namespace "
            f"{namespace.name!r} have {namespace.block_bytes}"
        )


def view_of(item: Any, name: str, writable: bool) -> NDArray[Any]:
    """View ``item`` as an array; a writable view is never a copy. Errors call it ``name``."""
    if isinstance(item, np.ndarray):
        view: NDArray[Any] = item
    elif hasattr(item, "numpy"):
        view = _numpy_of(item, name)
    else:
        try:
            octets = memoryview(item)
            view = np.frombuffer(octets, np.uint8) if octets.nbytes else np.empty(0, np.uint8)
            if octets.format[-1:] in ("e", "f", "d"):  # quantising must know of floats
                view = view.view(octets.format.replace("@", "=").replace("!", ">"))
        except (TypeError, ValueError, BufferError) as error:
            if writable or not hasattr(item, "__array__"):
                raise ConfigError(
                    f"{name} is a {type(item).__name__}, not a contiguous buffer, array or "
                    f"CPU tensor"
                ) from error
            view = np.asarray(item)
    _require_usable(view, name, writable)
    return view


def _require_list(items: Any, name: str) -> None:
    if type(items) is list:
        return
    if isinstance(items, str | bytes | bytearray | memoryview) or not isinstance(items, Iterable):
        raise ConfigError(f"{name} must be a list or an array, not one {type(items).__name__}")


def _address(array: NDArray[Any]) -> int:
    if array.dtype == np.uint8 and array.ndim == 2 and array.flags.c_contiguous:
        return address_of(array)  # rows of bytes, which blocks mostly are: much faster
    address: int = array.__array_interface__["data"][0]
    return address


def _rows_of(array: NDArray[Any], name: str, writable: bool, least_bytes: int) -> BlockList:
    """List the rows of one array as blocks; each row must be contiguous."""
    if array.ndim < 2:
        raise ConfigError(f"{name} as one array needs a row a block, not shape {array.shape}")
    count = len(array)
    addrs, lengths = np.empty(count, np.int64), np.empty(count, np.int64)
    if count:
        first = array[0]
        _require_usable(first, f"{name}[0]", writable)
        _require_length(first.nbytes, f"{name}[0]", least_bytes)
        list_rows(_address(array), array.strides[0], first.nbytes, addrs, lengths)
    return BlockList(addrs, lengths, array)


def _numpy_of(tensor: HasNumpy, name: str) -> NDArray[Any]:
    torch = sys.modules.get("torch")  # a caller who has its tensors has imported it
    try:
        if torch is not None and isinstance(tensor, torch.Tensor):
            return _numpy_of_torch(torch, tensor)
        return tensor.numpy()
    except (TypeError, RuntimeError) as error:
        raise ConfigError(
            f"{name} cannot be seen as an array ({error}); pass a contiguous tensor on the CPU"
        ) from error


def _numpy_of_torch(torch: Any, tensor: Any) -> NDArray[Any]:
    """View a tensor as an array. A type that numpy lacks becomes integers of its size."""
    tensor = tensor.detach()
    dtype = str(tensor.dtype).removeprefix("torch.")
    if not dtype.startswith(("bfloat16", "float8", "float4")):
        array: NDArray[Any] = tensor.numpy()
        return array
    array = tensor.view(torch.int16 if tensor.element_size() == 2 else torch.uint8).numpy()
    named: np.dtype[Any] = np.dtype(array.dtype, metadata={ELEMENT_TYPE: dtype})
    viewed: NDArray[Any] = array.view(named)
    return viewed


def _require_length(nbytes: int, name: str, least_bytes: int) -> None:
    if not least_bytes <= nbytes <= MAX_BLOCK_BYTES:
        raise ConfigError(
            f"{name} has {nbytes} bytes; a block has {least_bytes} to {MAX_BLOCK_BYTES}"
        )


def _require_usable(array: NDArray[Any], name: str, writable: bool) -> None:
    if array.dtype.hasobject:
        raise ConfigError(f"{name} holds Python objects (dtype {array.dtype}), not bytes")
    if not array.flags.c_contiguous:
        raise ConfigError(f"{name} is not contiguous (shape {array.shape}, {array.strides} steps)")
    if writable and not array.flags.writeable:
        raise ConfigError(f"{name} is read-only; blocks cannot be retrieved into it")
