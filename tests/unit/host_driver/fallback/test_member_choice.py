"""Hosts prefer their own agent or zone, and otherwise spread by load and come to rest."""

from collections import Counter
from random import Random

import pytest

from host_driver.fallback.members import MemberChoice
from kvlane.cluster.v1.cluster_pb2 import Contact, ListMembersResponse
from kvlane.errors import ConfigError


def listing(own, sessions, zones=None, lanes=None):
    def contact(name):
        load = {"sessions": sessions[name], "lanes": (lanes or {}).get(name, 1)}
        return Contact(control=name, zone=(zones or {}).get(name, ""), load=load)

    return ListMembersResponse(own=contact(own), others=[contact(n) for n in sessions if n != own])


def balance(places, members, target="cluster://a:1", **facts):
    """Let all hosts look at once, 40 times; return their places and the moves of each round."""
    rng, moves = Random(0), []
    hosts = [MemberChoice(target, rng) for _ in places]
    for _ in range(40):
        sessions, before = dict.fromkeys(members, 0) | Counter(places), list(places)
        for number, host in enumerate(hosts):
            host.learn(places[number], listing(places[number], sessions, **facts))
            for better in host.better():
                if host.moves_to(listing(better, sessions, **facts).own):
                    places[number] = better
        moves.append(sum(a != b for a, b in zip(before, places, strict=True)))
    return [places.count(name) for name in members], moves


@pytest.mark.parametrize("hosts", [2, 7, 60])
def test_hosts_spread_over_new_members_and_then_stay(hosts):
    counts, moves = balance(["a:1"] * hosts, ["a:1", "b:1", "c:1", "d:1"])
    assert max(counts) - min(counts) <= 1
    assert (sum(moves[25:]), sum(moves) <= 2 * hosts) == (0, True)


def test_a_member_with_more_lanes_gets_more_hosts():
    assert balance(["a:1"] * 20, ["a:1", "b:1"], lanes={"b:1": 3})[0] in ([5, 15], [6, 14])


def test_the_zone_counts_more_than_the_load():
    zones = {"b:1": "near", "c:1": "near"}
    assert balance(["a:1"] * 8, ["a:1", "b:1", "c:1"], "cluster://a:1?zone=near", zones=zones)[
        0
    ] == [0, 4, 4]


def test_a_plain_target_is_preferred_and_its_zone_stands_in_first():
    choice, zones = MemberChoice("own:1", Random(0)), {"own:1": "x", "near:1": "x"}
    sessions = {"own:1": 99, "far:1": 0, "near:1": 50}
    choice.learn("own:1", listing("own:1", sessions, zones))
    assert (choice.addresses(), choice.better()) == (["own:1", "near:1", "far:1"], [])
    choice.learn("near:1", listing("near:1", sessions, zones))
    assert choice.better() == ["own:1"]


def test_a_member_that_has_failed_is_tried_last_and_only_later_moved_to():
    choice, listed = MemberChoice("own:1", Random(0)), listing("b:1", {"own:1": 0, "b:1": 1})
    choice.doubt("own:1")
    choice.learn("b:1", listed)
    assert (choice.addresses(), choice.better()) == (["b:1", "own:1"], [])
    for _ in range(20):
        choice.learn("b:1", listed)
    assert choice.better() == ["own:1"]


@pytest.mark.parametrize(
    "rest", ["", "a", "a:1,", "a:1?zome=x", "a:1?zone=x&y", "a:1/b", "a:1?zone"]
)
def test_a_wrong_cluster_target_is_refused(rest):
    with pytest.raises(ConfigError):
        MemberChoice(f"cluster://{rest}", Random(0))
