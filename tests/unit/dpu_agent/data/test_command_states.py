"""The state table of commands: the loop obeys it for every pair, and every path is safe."""

from __future__ import annotations

import inspect
import re
from itertools import product
from typing import Any

import numpy as np
import pytest

from dpu_agent.data import _command_kernels as kernels
from dpu_agent.data._serve_kernels import ResumedCommand
from dpu_agent.data.command_states import NOTHING, RULES
from dpu_agent.data.command_states import CommandAction as Action
from dpu_agent.data.command_states import CommandInput as Input
from dpu_agent.data.command_states import CommandState as State
from dpu_agent.data.state import COMMAND, CONNECTION
from kvlane.transport.verbs.records import new_records
from tests.support.agent.capsule_host import ServerRig

KINDS = {Input.STORE, Input.RETRIEVE, Input.LOOKUP, Input.DELETE}
OUTCOMES = {Input.COMPLETE, Input.NEEDS_TIERS}
REMOTE = {Input.WANTED, Input.NEEDS_CLUSTER}
UNPINNED = {Input.ALL_HERE, *REMOTE}
"""An action that returns one of these has pinned nothing."""
STARTS = {Input.OFFLOAD, Input.EXPIRED, Input.NEEDS_TIERS, *REMOTE, *KINDS}
RETURNS = {
    Action.CHECK: {Input.INVALID, Input.HEARTBEAT, Input.NEEDS_QUOTA, *STARTS},
    Action.START: STARTS,
    Action.PIN_ARRIVED: {Input.COMPLETE, Input.PARTLY_PINNED, Input.ALL_HERE, *REMOTE},
    Action.PIN_SEARCHED: OUTCOMES,
    Action.PIN_PROMOTED: OUTCOMES,
    Action.NEXT_PIECE: {Input.COMPLETE, Input.NEEDS_CLUSTER},
    Action.DISPATCH: KINDS,
    Action.RESERVE: OUTCOMES,
    Action.RESERVE_FREED: OUTCOMES,
    Action.TAKE_OVER: OUTCOMES,
    Action.PIN: OUTCOMES,
    Action.PERSIST: {*OUTCOMES, Input.NEEDS_CLUSTER, Input.CONTESTED},
    Action.DELETE: OUTCOMES,
}
ENDED_BY: dict[str, set[str]] = {
    "RESERVE": {"PUBLISH"},
    "RESERVE_FREED": {"PUBLISH"},
    "RESERVE_LAST": {"PUBLISH"},
    "TAKE_OVER": {"PUBLISH"},
    "AWAIT_WRITER": {"WRITER_ENDED"},
    "PIN": {"UNPIN"},
    "PIN_PROMOTED": {"UNPIN"},
    "PIN_ARRIVED": {"UNPIN"},
    "PIN_SEARCHED": {"UNPIN"},
    "WANTED": {"WANT_NEWS", "PIN_ARRIVED"},
    "MOVE": {"MOVED"},
    "ASK_TIERS": {"TIERS_DONE", "TIERS_FAILED"},
    "ASK_ROOM": {"TIERS_DONE", "TIERS_FAILED"},
    "ASK_EXPIRY": {"TIERS_DONE"},
    "ASK_QUOTA": {"ADMITTED", "OVER_QUOTA"},
    "ASK_CLUSTER": {"CLUSTER_DONE", "HOLDER_FOUND"},
    "ASK_COPIES": {"CLUSTER_DONE"},
    "RESPOND": {"DELIVERED"},
}
"""For each action or input that starts something, the actions or inputs that end it."""


def plain(kernel: Any) -> Any:
    return getattr(kernel, "py_func", kernel)


@pytest.mark.parametrize(("state", "event"), list(product(State, Input)), ids=lambda x: x.name)
def test_every_pair_follows_its_rule(
    state: State, event: Input, monkeypatch: pytest.MonkeyPatch
) -> None:
    ran: list[int] = []
    monkeypatch.setattr(kernels, "CHECKS", False)  # this command has no slots to look at
    monkeypatch.setattr(kernels, "_act", lambda *arguments: ran.append(arguments[3]) or NOTHING)
    command = new_records(COMMAND, 1)[0]
    command.state = state
    plain(kernels.advance)(None, new_records(CONNECTION, 1)[0], command, event, 0, 0)
    assert (command.state, ran) == RULES[state].get(event, (state, []))


def test_the_compiled_loop_changes_only_the_state_for_pairs_without_actions() -> None:
    rig = ServerRig()
    rows = rig.server._by_index[0]._commands
    which = ResumedCommand(0, int(rig.server._connections[0].serial), 0, 0)
    for state, event in product(State, Input):
        after, actions = RULES[state].get(event, (state, []))
        if not actions:
            expected = rows.copy()
            rows["state"][0], expected["state"][0] = state, after
            rig.server._end_wait(which, event, np.zeros(0, np.uint8), 0)
            assert rows.tolist() == expected.tolist(), (state, event)


def test_every_action_has_one_branch() -> None:
    source = "".join(inspect.getsource(plain(each)) for each in (kernels._act, kernels._pin))
    branches = re.findall(r"Action\.(\w+)", source)
    assert sorted(branches) == sorted([*Action.__members__, "LOOK_UP"])  # MATCH, and EXIST


def walk(rules: Any) -> set[tuple[State, Input]]:
    """Follow every input that can occur, check each step, and return the pairs that were used."""
    seen, pending = set(), [(State.FREE, Input.ARRIVED, frozenset[str]())]
    while pending:
        state, event, started = step = pending.pop()
        if step in seen:
            continue
        seen.add(step)
        assert event in rules[state], "an input is lost"
        after, actions = rules[state][event]
        assert not set(actions[:-1]) & {*RETURNS, Action.MOVE}, "a returned input is lost"
        for name in (event.name, *(action.name for action in actions)):
            assert not (name == "RESPOND" and started), "the response comes too early"
            assert not (name == "ASK_ROOM" and started), "it waits for room while it holds some"
            assert not (name == "AWAIT_WRITER" and started), "two writers may wait for each other"
            assert not (name in ("PUBLISH", "UNPIN") and "MOVE" in started), "bytes still move"
            assert all(ENDED_BY[each] != ENDED_BY.get(name) for each in started), "started twice"
            started = frozenset(each for each in started if name not in ENDED_BY[each])
            started |= {name} & ENDED_BY.keys()
        ends = {each for each in Input if any(each.name in ENDED_BY[name] for name in started)}
        following = RETURNS.get(actions[-1], ends) if actions else ends
        assert following or (event, actions) == (Input.DELIVERED, [Action.RELEASE]), "it hangs"
        unpinned = started - {"PIN_ARRIVED"}
        pending += [(after, each, unpinned if each in UNPINNED else started) for each in following]
    return {(state, event) for state, event, _ in seen}


def test_every_path_is_safe_and_every_rule_is_used() -> None:
    assert walk(RULES) == {(state, event) for state in State for event in RULES[state]}


@pytest.mark.parametrize(
    ("rules", "complaint"),
    [
        ({}, "is lost"),
        ({Input.MOVED: (State.RESPONDING, [Action.RESPOND])}, "too early"),
        ({Input.MOVED: (State.RESPONDING, [Action.UNPIN])}, "hangs"),
    ],
)
def test_control_a_broken_table_is_found(rules: Any, complaint: str) -> None:
    with pytest.raises(AssertionError, match=complaint):
        walk({**RULES, State.WRITING: rules})
