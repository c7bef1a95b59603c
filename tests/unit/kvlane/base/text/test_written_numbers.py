"""Numbers as text: the ways to write them that are clear, and those that are not."""

from __future__ import annotations

import pytest

from kvlane.base.text.written_numbers import read_number


@pytest.mark.parametrize(
    ("text", "number"),
    [
        ("12", 12),
        (" -12 ", -12),
        ("\u22125", -5),
        ("+007", 7),
        ("1.5", 1.5),
        (".5", 0.5),
        ("1.234", 1.234),
        ("1e3", 1000.0),
        ("141.2e9", 141.2e9),
        ("0,5", 0.5),
        ("0,125", 0.125),
        ("12,5", 12.5),
        ("1,234,567", 1234567),
        ("1,234.5", 1234.5),
        ("1.234.567", 1234567),
        ("1.234,5", 1234.5),
        ("1 234 567", 1234567),
        ("1\u202f234,5", 1234.5),
        ("1'234", 1234),
        ("1_234", 1234),
    ],
)
def test_clear_numbers_are_read(text: str, number: float) -> None:
    found = read_number(text)
    assert (found, type(found)) == (number, type(number))


@pytest.mark.parametrize("text", ["6,553", "-1,234", "999,000"])
def test_what_may_be_two_numbers_is_refused_with_both(text: str) -> None:
    whole, decimals = text.lstrip("-").split(",")
    with pytest.raises(ValueError, match=f"ambiguous: {whole}{decimals} or {whole}.{decimals}"):
        read_number(text)


@pytest.mark.parametrize(
    "text", ["", "-", ".", "one", "1 2", "12,34,56", "1.2.3", "٣", "0x10", "nan"]
)
def test_what_is_no_number_is_refused(text: str) -> None:
    with pytest.raises(ValueError, match="is not a number"):
        read_number(text)
