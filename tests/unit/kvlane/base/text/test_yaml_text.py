"""Ambiguous or unbounded YAML is rejected with its line and column."""

from __future__ import annotations

import pytest

from kvlane.base.text.yaml_text import parse_yaml
from kvlane.errors import ConfigError


def bomb(levels: int) -> str:
    """Aliases of aliases: each level stands for nine times what the one before it does."""
    lines = ["a0: &a0 [x, x, x, x, x, x, x, x, x]"]
    for level in range(1, levels):
        aliases = ", ".join([f"*a{level - 1}"] * 9)
        lines.append(f"a{level}: &a{level} [{aliases}]")
    return "\n".join(lines)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "says"),
    [
        (bomb(10), "line 6, column .*: the aliases stand for more than 100,000 values"),
        ("a: &a {b: *a}", "line 1, column .*: an alias refers to a value that contains it"),
        ("a: " + "[" * 1000, "line 1, column .*: nested more than 50 deep"),
        ("a: " + "[" * 1000 + "]" * 1000, "line 1, .*nested more than 50 deep"),
        ("\n".join("  " * level + "a:" for level in range(1000)), "line 50, .*more than 50 deep"),
        ("a: 010", "line 1, column 4: 010 may be octal or decimal"),
        ("a:\n\tb: 1", "line 2, column 1: .*indent with spaces instead of tabs"),
    ],
)
def test_what_cannot_be_taken_is_named_by_its_place(text: str, says: str) -> None:
    with pytest.raises(ConfigError, match=rf"^my\.yaml: {says}"):
        parse_yaml(text, "my.yaml")


def test_aliases_have_their_use() -> None:
    text = "base: &base {x: 1, y: [2, 3]}\nsame: *base\nmore: {<<: *base, x: 2}"
    base = {"x": 1, "y": [2, 3]}
    assert parse_yaml(text, "") == {"base": base, "same": base, "more": {**base, "x": 2}}


def test_numbers_are_what_people_mean() -> None:
    text = "{plain: 10, zero: 0, hex: 0x10, long: 1_000, time: 12:30, port: '010'}"
    assert parse_yaml(text, "") == {
        "plain": 10,
        "zero": 0,
        "hex": 16,
        "long": 1000,
        "time": "12:30",
        "port": "010",
    }
