"""A checksum of every byte of some tensors, which is taken on their device.

Samples would miss a change of few weights, and a copy to the host would take too long. So a
tensor's memory is read as a table of 64-bit words, and only the sums of its rows and columns are
hashed. A change goes unnoticed only if it cancels out in every row and in every column.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from typing import NamedTuple

import torch
from blake3 import blake3

_ROW_WORDS = 2039
"""A prime, so that the rows and columns of a model's matrices do not align with the table's."""
_WORD_BYTES = 8
_CHECKSUM_BYTES = 16


def checksum_of(tensors: Iterable[tuple[str, torch.Tensor]]) -> bytes:
    """Hash the names, forms and bytes of tensors. The result is the same on every device."""
    hasher = blake3()
    parts: dict[torch.device, list[torch.Tensor]] = defaultdict(list)
    folded: dict[object, list[torch.Tensor]] = {}
    for name, tensor in list(tensors):  # which keeps their addresses apart
        form = tensor.dtype, tuple(tensor.shape), tensor.stride()
        hasher.update(repr((name, *form)).encode())
        if tensor.numel():
            if (place := (tensor.device, tensor.data_ptr(), form)) not in folded:  # tied weights
                folded[place] = _folded(_bytes_of(tensor.detach()))
            parts[tensor.device] += folded[place]
    for own in parts.values():  # one copy for each device, because each copy waits for it
        hasher.update(torch.cat(own).cpu().numpy().data)
    return hasher.digest(_CHECKSUM_BYTES)


class Experts(NamedTuple):
    """One rank's experts of a layer, which a load balancer (EPLB) moves between ranks."""

    numbers: Sequence[int]
    """The expert in each row. Further rows hold shared experts."""
    tensors: Sequence[torch.Tensor]


def checksums_by_expert(
    tensors: Iterable[tuple[str, torch.Tensor]], layers: Mapping[str, Experts]
) -> tuple[bytes, list[tuple[str, str]]]:
    """Return the checksum of the tensors that stay, and the name and checksum of each expert."""
    moving = {each.data_ptr(): each.nbytes for layer in layers.values() for each in layer.tensors}
    if moving:
        tensors = [(name, t) for name, t in tensors if t.nbytes > moving.get(t.data_ptr(), -1)]
    experts = []
    for name, (numbers, own) in layers.items():
        for row, parts in enumerate(zip(*own, strict=True)):
            expert = numbers[row] if row < len(numbers) else f"shared {row}"
            experts.append((f"{name} {expert}", checksum_of(("", part) for part in parts).hex()))
    return checksum_of(tensors), experts


def _bytes_of(tensor: torch.Tensor) -> torch.Tensor:
    # In the order of its memory, a transposed tensor needs no copy.
    axes = sorted(range(tensor.ndim), key=tensor.stride, reverse=True)
    flat = tensor.permute(axes).contiguous().as_strided((tensor.numel(),), (1,))
    octets = flat.view(torch.uint8)
    is_aligned = not (octets.storage_offset() % _WORD_BYTES or octets.data_ptr() % _WORD_BYTES)
    return octets if is_aligned else octets.clone()


def _folded(octets: torch.Tensor) -> list[torch.Tensor]:
    """Return the table's sums, which wrap around, and the bytes after its last whole row."""
    end = len(octets) - len(octets) % (_ROW_WORDS * _WORD_BYTES)
    if not end:
        return [octets]
    table = octets[:end].view(torch.int64).view(-1, _ROW_WORDS)
    return [table.sum(0).view(torch.uint8), table.sum(1).view(torch.uint8), octets[end:]]
