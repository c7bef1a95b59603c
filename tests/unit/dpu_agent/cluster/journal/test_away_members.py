"""The condition ``member_away`` names each member's command, and the tools complete it."""

from __future__ import annotations

import shlex
from types import SimpleNamespace

import pytest

from dpu_agent.cluster.journal.away import away_cause, named_away
from dpu_agent.cluster.protocol.membership.roster import ALIVE, DEAD, LEFT, Roster, rumor_of
from dpu_agent.cluster.protocol.membership.timing import TIMINGS
from kvlane.cluster.v1.gossip_pb2 import Member
from kvlane_tools.command_line.remedies import echo_remedies


def roster_with(*others: Member) -> Roster:
    roster = Roster(Member(address="me:1", boot=1, machine=1), TIMINGS["local"])
    for boot, member in enumerate(others, 2):
        member.boot = boot
        roster.apply(rumor_of(member), 0)
    return roster


def cause_with(*others: Member) -> str:
    roster = roster_with(*others)
    return away_cause(SimpleNamespace(roster=roster, confirms_deletions=lambda: False))


@pytest.mark.parametrize("address", ["10.0.0.2:50058", "[fd00::2]:50058", "a:1/00ff", "a;b$(c):1"])
def test_the_printed_line_names_the_member_and_the_way_to_the_agent(address, capsys):
    echo_remedies(
        named_away(roster_with(Member(address=address, state=DEAD))), "[::1]:7", "/my certificates"
    )
    line = capsys.readouterr().out.splitlines()[-1]
    access = ["--target", "[::1]:7", "--tls-directory", "/my certificates"]
    assert shlex.split(line) == ["kvlane", "cluster", "forget", address, *access]
    assert shlex.quote(address) in line


@pytest.mark.parametrize("away", [[], ["a\x1b[2J:1"]])
def test_no_command_is_printed_without_a_printable_address(away, capsys):
    echo_remedies(away, "b:1", "")
    assert capsys.readouterr().out == ""


@pytest.mark.parametrize(
    ("machines", "started_ms", "is_named"),
    [([7], 9, True), ([7], 3, False), ([8], 9, False), ([7, 7], 9, False)],
)
def test_only_a_single_later_namesake_is_named(machines, started_ms, is_named):
    running = (
        Member(address=f"new:{port}", state=ALIVE, machine=machine, started_ms=started_ms)
        for port, machine in enumerate(machines)
    )
    cause = cause_with(Member(address="old:1", state=DEAD, machine=7, started_ms=5), *running)
    assert ("new:0 has its host name" in cause) == is_named
    assert cause.endswith("run `kvlane cluster forget old:1`")


def test_a_silent_member_is_named_before_many_stopped_ones():
    stopped = (Member(address=f"a:{n}", state=LEFT, files_id=n) for n in range(1, 20))
    assert named_away(roster_with(*stopped, Member(address="z:1", state=DEAD)))[0] == "z:1"
    assert cause_with() == ""
