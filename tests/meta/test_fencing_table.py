"""The manual's table of fenced nodes agrees with the state table."""

import re

import pytest

from dpu_agent.cluster.protocol.deletions.fencing import (
    REASONS,
    TRANSITIONS,
    Event,
    Reason,
    Standing,
)
from tests.support.repository import ROOT

_MANUAL = (ROOT / "docs/recovery.md").read_text()
TABLE = _MANUAL.partition("| it is fenced because it | do this |\n| --- | --- |\n")[2]
TABLE = TABLE.partition("\n\n")[0]


def ways_out(standing):
    return {event for event, to in TRANSITIONS[standing].items() if to is Standing.CURRENT}


def disagreements(table):
    """A row offers `keep` exactly if its reason has a standing that only an operator can end."""
    rows = dict(re.findall(r"^\| (.+?) \| (.+) \|$", table, re.MULTILINE))
    found = []
    for reason, standings in REASONS.items():
        its = [rows.pop(cause) for cause in list(rows) if cause.startswith(reason.value)]
        needs_operator = any(ways_out(each) == {Event.ADMITTED} for each in standings)
        if ["kvlane cluster keep" in remedy for remedy in its] != [needs_operator]:
            found.append(reason.value)
    return [*found, *rows]


def test_the_manual_has_one_row_with_the_right_remedy_for_each_reason():
    assert set(REASONS) == set(Reason)
    assert disagreements(TABLE) == []


@pytest.mark.parametrize(
    "table",
    [
        TABLE.partition("\n")[2],
        f"{TABLE}\n| is tired | Wait. |",
        TABLE.replace("kvlane cluster keep", "kvlane status"),
        TABLE.replace("Start that node", "Run `kvlane cluster keep`"),
    ],
    ids=["missing row", "unknown row", "no operator", "needless operator"],
)
def test_control_disagreement(table):
    assert disagreements(table)


def test_each_fence_has_a_way_out_and_each_lasting_one_a_reason():
    assert set(TRANSITIONS) == set(Standing)
    assert all(Event.ADMITTED in ways_out(each) for each in Standing)
    told = {each for standings in REASONS.values() for each in standings}
    assert told == set(Standing) - {Standing.CURRENT, Standing.LEFT}  # LEFT admits itself
