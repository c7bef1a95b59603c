"""Waiting ends with the condition, and fails without it."""

from __future__ import annotations

import asyncio

import pytest

from tests.support.waiting import until, wait_until


def test_a_wait_ends_with_the_first_true_answer() -> None:
    answers = [0, None, "there", "unasked"]
    wait_until(lambda: answers.pop(0))
    assert answers == ["unasked"]


async def test_an_awaited_wait_takes_plain_and_awaited_answers() -> None:
    answers = [0, 1, 0, 1, "unasked"]
    await until(lambda: answers.pop(0))
    await until(lambda: asyncio.sleep(0, answers.pop(0)))
    assert answers == ["unasked"]


async def test_a_condition_that_never_holds_fails() -> None:
    with pytest.raises(AssertionError, match="did not come about"):
        wait_until(lambda: False, 0)
    with pytest.raises(AssertionError, match="did not come about"):
        await until(lambda: asyncio.sleep(0, False), 0)
