"""The tier's lookups, before a set that stands for the agent."""

from contextlib import closing

import pytest

from host_driver.integrations.vllm.tier import lookups as tier_lookups
from host_driver.integrations.vllm.tier.lookups import TierLookups
from tests.support.waiting import wait_until

NAMES = [b"one", b"two", b"three"]


class Agent:
    def __init__(self):
        self.stored, self.looked_up, self.checked = set(), [], []

    def look_up(self, names):
        found = [name in self.stored for name in names]
        self.looked_up.append(names)
        return found

    def check(self, names):
        found = [name in self.stored for name in names]
        self.checked.append(names)
        return found


@pytest.fixture
def agent():
    return Agent()


@pytest.fixture
def lookups(agent, monkeypatch):
    monkeypatch.setattr(tier_lookups, "_CHECK_EVERY_S", 0)
    with closing(TierLookups(agent.look_up, agent.check)) as made:
        yield made


def told(lookups, request_id="a", names=NAMES):
    return [lookups.lookup(request_id, name) for name in names]


def step_until(lookups, holds):
    wait_until(lambda: lookups.ask() or holds())


def answers(lookups, request_id="a"):
    step_until(lookups, lambda: None not in told(lookups, request_id))
    return told(lookups, request_id)


def test_the_lookups_of_a_step_are_one_call_with_each_name_once(agent, lookups):
    agent.stored = {b"one"}
    assert told(lookups, "a") == told(lookups, "b") == [None] * 3
    assert answers(lookups, "a") == answers(lookups, "b") == [True, False, False]
    assert agent.looked_up == [NAMES]


def test_a_request_that_waits_unasked_finds_what_was_stored_meanwhile(agent, lookups):
    agent.stored = {b"one"}
    told(lookups)
    step_until(lookups, lambda: len(agent.checked) > 2)
    assert agent.checked[-1] == [b"two"], "only the first miss can lengthen the hit"
    agent.stored = set(NAMES)
    step_until(lookups, lambda: [b"two", b"three"] in agent.checked)
    assert answers(lookups) == [True] * 3
    assert agent.looked_up == [NAMES], "the hit rate counts each block once"


def test_a_later_miss_that_vllm_has_read_is_checked_too(agent, lookups):
    assert answers(lookups) == [False] * 3
    agent.stored = {b"three"}
    step_until(lookups, lambda: told(lookups) == [False, False, True])


def test_a_preempted_request_is_looked_up_anew(agent, lookups):
    agent.stored = {b"one"}
    assert answers(lookups) == [True, False, False]
    lookups.forget(["a"])
    agent.stored = {b"two"}
    assert answers(lookups) == [False, True, False]


def test_a_block_whose_load_has_failed_stays_a_miss_although_the_agent_lists_it(agent, lookups):
    agent.stored = {b"one", b"two"}
    answers(lookups)
    lookups.note_lost({b"two"})
    agent.stored = set(NAMES)
    step_until(lookups, lambda: told(lookups) == [True, False, True])
    assert answers(lookups, "b") == [True] * 3


def test_an_answer_from_before_a_reset_is_not_used(agent, lookups):
    agent.stored = set(NAMES)
    told(lookups)
    step_until(lookups, lambda: agent.looked_up)
    lookups.forget_all()
    agent.stored = set()
    assert answers(lookups) == [False] * 3


def test_a_lookup_that_raises_is_a_logged_miss(caplog):
    def broken(_names):
        raise RuntimeError("broken")

    with closing(TierLookups(broken, broken)) as lookups:
        assert answers(lookups) == [False] * 3
    assert "blocks were not looked up" in caplog.text
