"""Tokens of a block: as given, unless the lengths of the prompts leave one answer."""

from __future__ import annotations

import pytest

from kvlane.trace.reader import choose_block_tokens

LENGTHS = [100, 640, 6758, 33]


def blocks_of(tokens: int) -> list[int]:
    return [-(-length // tokens) for length in LENGTHS]


@pytest.mark.parametrize("tokens", [16, 64, 512])
def test_lengths_tell_where_nobody_does(tokens: int) -> None:
    found = choose_block_tokens(LENGTHS, blocks_of(tokens), None, 512)
    assert found.tokens == tokens
    assert bool(found.remark) == (tokens != 512)


def test_what_is_known_stays_and_is_doubted() -> None:
    assert choose_block_tokens(LENGTHS, blocks_of(16), 16, 512).remark == ""
    found = choose_block_tokens(LENGTHS, blocks_of(16), 64, 512)
    assert found.tokens == 64
    assert "Blocks of 64 tokens do not fit" in found.remark


def test_blocks_of_unusual_size_fit_if_they_are_known() -> None:
    assert choose_block_tokens(LENGTHS, blocks_of(784), 784, 512).remark == ""


def test_without_lengths_nothing_is_doubted() -> None:
    assert choose_block_tokens([0, 0], [3, 4], None, 512).remark == ""
