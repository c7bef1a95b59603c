"""Quantisation of stored blocks for a cipher thread, with the bytes of ``kvlane.codecs``."""

from __future__ import annotations

from typing import Any

from dpu_agent.data.cipher import _recipe_kernels as recipes
from dpu_agent.data.cipher.cipher_state import TaskBlock
from dpu_agent.offload.thread_state import Thread
from kvlane.codecs._pass_kernels import walk_groups
from kvlane.codecs.element_types import QUANTISED_MARK
from kvlane.codecs.quantisation import BY_GROUP, HEADER_BYTES
from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native.rawmem import words_at
from kvlane.kernels.native.records import Address

ROW_WORDS = 5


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
    row = words_at(thread.quantisers + 8 * ROW_WORDS * number, ROW_WORDS)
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
