"""No signal ends an agent at once, but for those that nothing can answer or that report a fault."""

from __future__ import annotations

import logging
import os
import signal

import pytest

from dpu_agent.runtime.signals import STOPPING, WITHOUT_MEANING, AgentSignals, name_of

_HARMLESS = {signal.SIGCHLD, signal.SIGCONT, signal.SIGURG, signal.SIGWINCH}
_PAUSING = {signal.SIGSTOP, signal.SIGTSTP, signal.SIGTTIN, signal.SIGTTOU}
_IGNORED_BY_PYTHON = {signal.SIGPIPE, signal.SIGXFSZ}
_FAULTS = {
    signal.SIGABRT,
    signal.SIGBUS,
    signal.SIGFPE,
    signal.SIGILL,
    signal.SIGSEGV,
    signal.SIGSYS,
    signal.SIGTRAP,
}
_UNUSED_STACK_FAULT = 16


def test_every_signal_that_would_end_a_process_is_answered() -> None:
    others = {*_HARMLESS, *_PAUSING, *_IGNORED_BY_PYTHON, *_FAULTS, signal.SIGKILL}
    wanted = signal.valid_signals() - others - {_UNUSED_STACK_FAULT}
    assert {*STOPPING, *WITHOUT_MEANING} == wanted


@pytest.mark.parametrize("number", STOPPING)
def test_the_first_signal_stops_and_the_next_one_changes_nothing(number: int) -> None:
    told: list[str] = []
    with AgentSignals() as signals:
        signals.stop_with(told.append)
        os.kill(os.getpid(), number)
        os.kill(os.getpid(), number)
        os.kill(os.getpid(), signal.SIGTERM)
    assert told == [name_of(number)]


@pytest.mark.slow
@pytest.mark.parametrize("number", WITHOUT_MEANING)
def test_a_signal_without_meaning_is_logged_and_changes_nothing(
    number: int, caplog: pytest.LogCaptureFixture
) -> None:
    told: list[str] = []
    with AgentSignals() as signals:
        signals.stop_with(told.append)
        os.kill(os.getpid(), number)
    assert told == []
    assert name_of(number) in caplog.text
    assert "SIGTERM stops" in caplog.text


@pytest.mark.parametrize("number", STOPPING)
def test_before_the_agent_serves_a_signal_ends_the_start_with_a_word(
    number: int, caplog: pytest.LogCaptureFixture
) -> None:
    caplog.set_level(logging.INFO)
    ends = KeyboardInterrupt if number == signal.SIGINT else SystemExit
    with pytest.raises(ends), AgentSignals():
        os.kill(os.getpid(), number)
    assert name_of(number) in caplog.text


def test_what_the_parent_has_ignored_stays_ignored() -> None:
    told: list[str] = []
    former = signal.signal(signal.SIGHUP, signal.SIG_IGN)
    try:
        with AgentSignals() as signals:
            signals.stop_with(told.append)
            os.kill(os.getpid(), signal.SIGHUP)
        assert signal.getsignal(signal.SIGHUP) is signal.SIG_IGN
    finally:
        signal.signal(signal.SIGHUP, former)
    assert told == []


def test_the_former_handlers_come_back() -> None:
    numbers = (*STOPPING, *WITHOUT_MEANING)
    before = [signal.getsignal(number) for number in numbers]
    with AgentSignals():
        assert signal.getsignal(signal.SIGHUP) != before[STOPPING.index(signal.SIGHUP)]
    assert [signal.getsignal(number) for number in numbers] == before
