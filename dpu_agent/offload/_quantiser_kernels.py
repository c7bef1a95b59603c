"""Quantisation of stored blocks for a cipher thread, with the bytes of ``kvlane.codecs``."""

from __future__ import annotations

import functools
from typing import Any

import numpy as np
from numpy.typing import NDArray

from dpu_agent.data.cipher import _recipe_kernels as recipes
from dpu_agent.data.cipher.cipher_state import TaskBlock
from dpu_agent.offload.thread_state import Thread
from kvlane.codecs._pass_kernels import group_passes, walk_groups
from kvlane.codecs.element_types import QUANTISED_MARK
from kvlane.codecs.number_formats import CODES, DECODE, ENCODE, TensorPass
from kvlane.codecs.quantisation import BY_GROUP, HEADER_BYTES, scale_table
from kvlane.codecs.steps import DTYPES
from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native.rawmem import words_at
from kvlane.kernels.native.records import Address

_ROW_WORDS = 5


@functools.cache
def quantiser_rows() -> NDArray[np.int64]:
    """Return the passes and the table of scales by algorithm, dtype and direction."""
    rows = np.zeros((len(recipes.NUMBERS), len(DTYPES), 2, _ROW_WORDS), np.int64)
    for name in CODES:
        for dtype, undoes in np.ndindex(rows.shape[1:3]):
            work = TensorPass(DECODE if undoes else ENCODE, DTYPES[dtype], False, name)
            table = scale_table(work)[0]  # its cache keeps it
            passes = group_passes(work, table.itemsize)
            rows[recipes.NUMBERS[name], dtype, undoes] = *passes, table.ctypes.data
    return rows


@kernel
def _first_word(recipe: int) -> int:
    """Return the first half of a tensor's header. The second is the number of its elements."""
    numbers = recipes.quantiser_of(recipe) - 1 << 8 | recipes.dtype_of(recipe) << 16
    return int(QUANTISED_MARK | numbers | BY_GROUP << 24 | recipes.group_of(recipe) << 32)


@kernel
def _convert(thread: Thread, block: TaskBlock, tensor: Address[Any], undoes: int) -> None:
    recipe, count = block.recipe, block.length // 2
    check(recipes.quantiser_of(recipe) > 0 and recipes.quantised_bytes(recipe, block.length) > 0)
    number = 4 * recipes.quantiser_of(recipe) + 2 * recipes.dtype_of(recipe) + undoes
    row = words_at(thread.quantisers + 8 * _ROW_WORDS * number, _ROW_WORDS)
    passes, width = (row[0], row[1], row[2], row[3]), min(recipes.group_of(recipe), count)
    codes, peaks = tensor + HEADER_BYTES, tensor + recipes.codes_end(recipe, count)
    walk_groups(passes, block.plain, codes, peaks, row[4], count, width)


@kernel
def quantise(thread: Thread, block: TaskBlock, tensor: Address[Any]) -> None:
    """Write a block's elements to ``tensor``, which has ``quantised_bytes``."""
    header = words_at(tensor, 2)
    header[0], header[1] = _first_word(block.recipe), block.length // 2
    _convert(thread, block, tensor, 0)


@kernel
def restore(thread: Thread, block: TaskBlock, tensor: Address[Any]) -> bool:
    """Undo ``quantise``; return False if the tensor's header differs from the frame's."""
    header = words_at(tensor, 2)
    if header[0] != _first_word(block.recipe) or header[1] != block.length // 2:
        return False
    _convert(thread, block, tensor, 1)
    return True
