"""The rules of ``--ignore`` take kinds as people type them, and match whole words of a place."""

import pytest

from emulator.findings.ignoring import parse_rules
from kvlane.errors import ConfigError

PLACES = ["./ring --size=4", "Ring::push(int) at /src/ring.cc:42"]


@pytest.mark.parametrize(
    ("text", "covers"),
    [
        (" Remote-Range ,", True),
        ("remote_key", False),
        ("*:ring.cc:42", True),
        ("*:ring.cc:4", False),
        ("*:ing.cc", False),
        ("remote_range:Ring::push(int)", True),
        ("remote_key:Ring::push", False),
        ("*:/src/*.cc", True),
        ("*:--size=4", True),
        ("*:r.ng", False),
        ("", False),
    ],
)
def test_a_rule_covers_its_kind_at_its_place(text, covers):
    assert any(rule.covers("remote_range", PLACES) for rule in parse_rules(text)) == covers


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("changed_bufer", "no kind of finding; write one such as changed_buffer"),
        ("ring.c:42", r"or \*:PATTERN for a place"),
        ("*", "has no pattern"),
        ("bind:", "has no pattern"),
        ("*:a*b*c*d*e", "at most 3"),
        pytest.param("bind," * 1025, "at most 1024", id="many"),
    ],
)
def test_a_bad_rule_is_refused(text, message):
    with pytest.raises(ConfigError, match=message):
        parse_rules(text)
