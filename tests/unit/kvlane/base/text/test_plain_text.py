"""Texts of users on a terminal: every character is seen, none is an instruction."""

from __future__ import annotations

import pytest

from kvlane.base.text.plain_text import plain_text
from tests.support.user_texts import USER_TEXTS


@pytest.mark.parametrize(("text", "seen"), USER_TEXTS)
def test_what_cannot_be_seen_is_escaped_and_the_rest_stays(text: str, seen: str) -> None:
    assert plain_text(text) == seen


def test_letters_that_the_encoding_lacks_are_escaped() -> None:
    assert plain_text("é模", "latin-1") == "é\\u6a21"
    assert plain_text("é模", "ascii") == "\\xe9\\u6a21"


def test_a_file_name_that_is_no_text_is_escaped() -> None:
    assert plain_text(b"trace-\xff.jsonl".decode("utf-8", "surrogateescape")) == (
        "trace-\\udcff.jsonl"
    )
