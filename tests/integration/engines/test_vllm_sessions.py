"""The connector's scheduler side makes conversations of sessions, at a real agent."""

import logging
from contextlib import closing
from types import SimpleNamespace

import numpy as np
import pytest

from host_driver import ConversationClient, Namespace
from host_driver.integrations.agent_link import AgentLink
from host_driver.integrations.vllm.protocol.groups import (
    FULL,
    STATE,
    WINDOW,
    CacheGroup,
    CacheGroups,
)
from host_driver.integrations.vllm.scheduler.sessions import (
    Lease,
    SessionConversations,
    conversation_name,
    leases_of,
)
from kvlane.errors import ConfigError
from kvlane.keys import adopted_key
from tests.support.agent_process import AgentProcess
from tests.support.engines.vllm_requests import PLAIN, FakeRequest, FakeStep, new_side

ROOTS, LENGTH = [bytes([rank]) * 32 for rank in range(2)], 4096
HYBRID = CacheGroups((CacheGroup(FULL, 4), CacheGroup(WINDOW, 4, 7), CacheGroup(STATE, 4, 1)), 4)


@pytest.fixture
def agent():
    with AgentProcess("--capacity=4MiB") as started:
        yield started


def hints(*actions):
    named = [{"action_type": kind, "payload": payload} for kind, payload in actions]
    return SimpleNamespace(actions=[SimpleNamespace(action_version="1.0", **e) for e in named])


def run_requests(agent, requests, groups=PLAIN, max_hold_s=86_400, salt=""):
    """Schedule each request in one step, and report its saves after its end."""
    link = AgentLink(agent.control, Namespace(name="team-a/vllm x rank 0"), deadline_ms=60_000)
    sessions = SessionConversations(
        [(link, [dict.fromkeys(ROOTS, LENGTH)] * len(groups.each))],
        groups,
        max_hold_s=max_hold_s,
        salt=salt,
    )
    with closing(new_side(link, ROOTS, groups=groups, sessions=sessions)) as side:
        for request in requests:
            side.add(request)
            name, tables = request.request_id, (list(range(1, 99)),) * len(groups.each)
            states = {name: [(2, 99, 16)]} if groups is HYBRID else {}
            plan = side.plan_step(
                FakeStep({name: request.num_tokens}, {name: tables}, states=states)
            )
            request.num_computed_tokens = request.num_tokens
            side.finished(request, tables)
            for run in plan.saves:
                keys = [adopted_key(root, each) for each in run.names for root in ROOTS]
                assert link.store(keys, np.ones((len(keys), LENGTH), np.uint8)).all()
                side.saves_ended([run.ticket] * len(ROOTS))
    return ConversationClient(agent.control, tenant="team-a")


def test_each_turn_of_a_session_is_a_version_with_the_blocks_of_all_ranks(agent):
    hold = {"kvlane": {"ttl_s": 60}}
    first = FakeRequest("1", 10, session_id="s", kv_transfer_params=hold)
    client = run_requests(agent, [first, FakeRequest("2", 21, session_id="s"), FakeRequest("3", 9)])
    (found,) = client.find("s").conversations
    assert [each.tokens for each in found.versions] == [8, 20]
    assert (found.blocks, found.bytes, found.blocks_by_tier) == (10, 10 * LENGTH, [10])
    assert list(found.leases) == [""]
    assert len(client.find().conversations) == 1


def test_a_hybrid_lists_its_last_window_and_its_states(agent):
    client = run_requests(
        agent, [FakeRequest("1", 22, num_prompt_tokens=18, session_id="s")], HYBRID
    )
    (found,) = client.find("s").conversations
    assert (found.versions[0].tokens, found.blocks_by_tier) == (20, [2 * (5 + 4 + 1)])


@pytest.mark.slow
def test_leases_hold_until_their_release_and_are_never_shortened(agent):
    def request(number, *actions, **more):
        return FakeRequest(str(number), 9, kv_hints=hints(*actions), **more)

    long, short = ({"lease_id": "a", "ttl_s": ttl_s} for ttl_s in (1000, 1))
    client = run_requests(
        agent,
        [
            request(1, ("cpu.retain", long), ("cpu.retain", {"lease_id": "b"}), session_id="s"),
            request(2, ("cpu.retain", short), ("cpu.release", {"lease_id": "b"}), session_id="s"),
            request(3, ("cpu.retain", {"lease_id": "c"}), ("gpu.other", {})),
        ],
    )
    alone, named = client.find().conversations
    assert (alone.name, list(alone.leases), list(named.leases)) == ("lease/c", ["c"], ["a"])
    assert named.leases["a"] > named.created_ms + 999_000


def test_bad_hints_and_names_are_ignored_with_one_warning(agent, caplog):
    requests = [FakeRequest("1", 9, session_id="\n"), FakeRequest("2", 9, session_id="s")]
    requests[1].kv_transfer_params = {"kvlane": {"ttl_s": "long"}}
    with caplog.at_level(logging.WARNING):
        (found,) = run_requests(agent, requests).find().conversations
    assert (found.name, dict(found.leases), caplog.text.count("is ignored")) == ("s", {}, 1)


@pytest.mark.parametrize(
    "own", [5, {"ttl": 5}, {"ttl_s": -1}, {"ttl_s": True}, {"lease_id": 7}, {"ttl_s": float("nan")}]
)
def test_an_invalid_hint_is_refused(own):
    with pytest.raises(ConfigError):
        leases_of(FakeRequest("1", 9, kv_transfer_params={"kvlane": own}))


@pytest.mark.parametrize("own", [{}, {"ttl_s": None}, {"lease_id": ""}])
def test_a_hint_without_a_time_or_a_lease_is_refused(own):
    with pytest.raises(ConfigError, match="pass ttl_s or lease_id"):
        leases_of(FakeRequest("1", 9, kv_transfer_params={"kvlane": own}))


def test_a_client_cannot_hold_for_more_than_a_day():
    request = FakeRequest("1", 9, kv_transfer_params={"kvlane": {"ttl_s": 10**400}, "other": 1})
    assert leases_of(request) == [Lease("", 86_400)]


def salted(cache_salt, *arguments, **fields):
    request = FakeRequest(*arguments, text=ascii(cache_salt)[:20], **fields)
    request.cache_salt = cache_salt
    return request


@pytest.mark.parametrize("session", ["default", None])
def test_a_client_cannot_release_the_hold_of_another_cache_salt(agent, session):
    def request(number, cache_salt, ttl_s):
        hint = {"kvlane": {"ttl_s": ttl_s, "lease_id": "a"}}
        return salted(cache_salt, str(number), 9, session_id=session, kv_transfer_params=hint)

    requests = [request(1, "secret-1", 60), request(2, "secret-2", 60)]
    requests += [request(3, "secret-2", 0), request(4, None, 0)]
    found = run_requests(agent, requests, salt="engine").find().conversations
    held = conversation_name(session or "lease/a", "secret-1", "engine")
    assert [(each.name, len(each.versions)) for each in found if each.leases] == [(held, 1)]
    assert "secret" not in str(found)


def test_no_two_clients_get_one_name():
    names = ["s", "x" * 256, "x" * 255 + "y", "lease/" + "x" * 256, "lease/" + "x" * 255 + "y"]
    salts = [None, "a", "b", "a', 's", "\ud800", "é" * 1000]
    names += [conversation_name(name, salt) for name in names for salt in salts[1:]]  # forged
    made = [conversation_name(name, salt) for name in names for salt in salts]
    assert len(set(made)) == len(names) * len(salts)
    assert max(map(len, made)) == 256
    assert conversation_name("s", "") == conversation_name("s", None, "engine") == "s"
    assert conversation_name("s", "a") != conversation_name("s", "a", "engine")


def test_clients_neither_hold_nor_release_unless_the_engine_allows_it(agent, caplog):
    def request(session, **hint):
        return FakeRequest(str(session), 9, session_id=session, **hint)

    run_requests(agent, [request("kept")], max_hold_s=0).hold("kept", 600)
    requests = [
        request("kept", kv_transfer_params={"kvlane": {"ttl_s": 0}}),
        request("plain", kv_transfer_params={"kvlane": {"ttl_s": 60}}),
        request(None, kv_hints=hints(("cpu.retain", {"lease_id": "a"}))),
    ]
    found = run_requests(agent, requests, max_hold_s=0).find().conversations
    assert {each.name: list(each.leases) for each in found} == {"kept": [""], "plain": []}
    assert caplog.text.count("set max_hold_s") == 1


def test_the_engines_limit_cuts_each_hold_and_a_request_has_few_hints():
    retains = [("cpu.retain", {"lease_id": str(number)}) for number in range(17)]
    assert leases_of(FakeRequest("1", 9, kv_hints=hints(retains[0])), 20) == [Lease("0", 20)]
    with pytest.raises(ConfigError, match="16 at most"):
        leases_of(FakeRequest("1", 9, kv_hints=hints(*retains)))


def kept_numbers(client):
    (found,) = client.find("s").conversations
    return [each.number for each in found.versions]


def side_requests(count):
    return [FakeRequest(f"side {n}", 5, session_id="s") for n in range(count)]


@pytest.mark.slow
@pytest.mark.parametrize(
    "hint",
    [
        {"kv_transfer_params": {"kvlane": {"ttl_s": 600}}},
        {"kv_transfer_params": {"kvlane": {"ttl_s": 600, "lease_id": "a"}}},
        {"kv_hints": hints(("cpu.retain", {"lease_id": "a"}))},
    ],
)
def test_side_requests_leave_the_held_version_and_a_renewal_moves_the_hold(agent, hint):
    requests = [FakeRequest("1", 21, session_id="s", **hint), *side_requests(17)]
    assert kept_numbers(run_requests(agent, requests)) == [1, *range(3, 19)]
    requests = [FakeRequest("2", 41, session_id="s", **hint), *side_requests(17)]
    assert kept_numbers(run_requests(agent, requests)) == [19, *range(21, 37)]


@pytest.mark.slow
def test_each_lease_of_a_request_keeps_its_blocks_until_its_own_release(agent):
    both = hints(("cpu.retain", {"lease_id": "a"}), ("cpu.retain", {"lease_id": "b"}))
    release = hints(("cpu.release", {"lease_id": "a"}))
    requests = [FakeRequest("1", 21, session_id="s", kv_hints=both)]
    requests += [FakeRequest("2", 5, session_id="s", kv_hints=release), *side_requests(16)]
    (found,) = run_requests(agent, requests).find("s").conversations
    assert [each.tokens for each in found.versions] == [20, *[4] * 16]
