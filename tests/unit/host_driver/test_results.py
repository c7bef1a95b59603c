"""Held: a result that is printed says what happened to which key, and what to do."""

from __future__ import annotations

import numpy as np

from host_driver import KeyStatus, RetrieveResult, StoreResult

OK, EXISTS, LONG = KeyStatus.OK, KeyStatus.EXISTS, KeyStatus.BAD_LENGTH


def stored(*statuses: KeyStatus) -> StoreResult:
    return StoreResult(np.array(statuses, np.uint8))


def test_what_went_well_is_counted() -> None:
    assert repr(stored(OK, OK)) == "StoreResult: 2 OK"
    assert repr(stored()) == "StoreResult: no keys"


def test_a_block_that_no_slot_holds_is_named_with_the_remedy() -> None:
    text = repr(stored(OK, LONG, OK, LONG))
    assert text.startswith("StoreResult: 2 OK, 2 BAD_LENGTH (")
    assert "store.block_bytes; index 1, 3)" in text


def test_not_every_key_of_many_is_listed() -> None:
    assert "index 0, 1, 2, 3, 4, 5, 6, 7, ...)" in repr(stored(*[LONG] * 9))
    assert "index 0, 1, 2, 3, 4, 5, 6, 7)" in repr(stored(*[LONG] * 8))


def test_every_status_can_be_printed() -> None:
    statuses = np.array(list(KeyStatus), np.uint8)
    none = np.zeros(len(statuses), np.uint32)
    for text in (repr(StoreResult(statuses)), repr(RetrieveResult(statuses, none, none))):
        assert all(status.name in text for status in KeyStatus)
