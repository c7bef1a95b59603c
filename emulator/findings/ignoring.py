"""The rules of ``--ignore``: a kind of finding, and perhaps a pattern for its place."""

from __future__ import annotations

import re
from collections.abc import Sequence
from difflib import get_close_matches
from typing import NamedTuple

from emulator.findings.reasons import KINDS
from kvlane.errors import ConfigError

_ANY = "*"
_MAX_RULES = 1024
_MAX_WILDCARDS = 3


class IgnoreRule(NamedTuple):
    """One ``KIND[:PATTERN]``."""

    kind: str
    pattern: re.Pattern[str] | None

    def covers(self, kind: str, places: Sequence[str]) -> bool:
        """Whether the rule silences a finding with these commands and frames."""
        is_there = self.pattern is None or any(map(self.pattern.search, places))
        return is_there and self.kind in (kind, _ANY)


def parse_rules(text: str) -> list[IgnoreRule]:
    """Read rules that commas separate, or raise ``ConfigError``."""
    items = [item.strip() for item in text.split(",") if item.strip()]
    if len(items) > _MAX_RULES:
        raise ConfigError(f"ignore: there are {len(items)} rules; write at most {_MAX_RULES}")
    return [_rule_of(item) for item in items]


def _rule_of(item: str) -> IgnoreRule:
    kind, colon, pattern = (part.strip() for part in item.partition(":"))
    kind = kind.lower().replace("-", "_")
    if kind not in (*KINDS, _ANY):
        example = next(iter(get_close_matches(kind, KINDS, 1)), "remote_range")
        raise ConfigError(
            f"ignore: {item!r} names no kind of finding; "
            f"write one such as {example}, or {_ANY}:PATTERN for a place"
        )
    if not pattern and (colon or kind == _ANY):
        raise ConfigError(f"ignore: {item!r} has no pattern; write one such as {kind}:ring.c:42")
    if pattern.count(_ANY) > _MAX_WILDCARDS:
        raise ConfigError(f"ignore: {item!r} has many wildcards; write at most {_MAX_WILDCARDS}")
    # A pattern begins and ends with whole words, so that ring.c:4 is not ring.c:42.
    body = ".*".join(map(re.escape, pattern.split(_ANY)))
    whole = rf"(?:(?<!\w)|(?!\w)){body}(?:(?<!\w)|(?!\w))"
    return IgnoreRule(kind, re.compile(whole) if pattern else None)
