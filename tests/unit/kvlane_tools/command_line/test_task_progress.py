"""A task's progress leaves nothing behind where it cannot be erased, except news."""

import pytest

from kvlane_tools.command_line import tasks


@pytest.mark.parametrize("is_terminal", ["0", "1"])
def test_only_an_unfinished_task_gets_a_line(
    is_terminal: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setenv("TTY_COMPATIBLE", is_terminal)
    monkeypatch.setenv("TERM", "dumb")
    monkeypatch.setattr(tasks, "_LINE_EVERY_S", 0)
    with tasks.progress_of("clear") as advance:
        for done, total in (0, 0), (1, 2), (2, 2):
            advance(done, total)
    assert capsys.readouterr().err == "clear: 1 B of 2 B\n"
