"""Real agents whose wall clock a test sets. As a program, this is such an agent."""

import os
import runpy
import sys
from contextlib import closing, contextmanager
from pathlib import Path

from dpu_agent.base.environment import THIS_MACHINE, Environment
from dpu_agent.cache.ages import AgeClock
from host_driver.emulated import LaunchedAgent, spawn_program
from tests.support.waiting import wait_until


class SetClock:
    """One wall clock for all the agents that ``spawn`` starts. It runs on after each jump."""

    def __init__(self, folder):
        self._file, self._processes = folder / "clock", []
        self._shift_s = 0
        self.jump(0)

    def spawn(self, arguments, log):
        program = __file__, str(self._file), "emulate"
        self._processes.append(process := spawn_program(arguments, log, program=("-P", *program)))
        return process

    @contextmanager
    def running(self, *options):
        """An agent that is killed in the end, and must have logged no traceback."""
        sizes = "--capacity=8MiB", "--block-bytes=256KiB"
        arguments, log = ["--listen=127.0.0.1:0", "--ready-json"], self._file.with_name("agent.log")
        with closing(agent := LaunchedAgent([*arguments, *sizes, *options], self.spawn, log)):
            try:
                agent.wait_ready()
                yield agent
            finally:
                agent.kill()
        assert "Traceback" not in log.read_text(), log.read_text()

    def jump(self, seconds):
        """Move the clock, and wait until each running agent has looked at it."""
        self._shift_s += seconds
        (new := self._file.with_suffix(".new")).write_text(str(self._shift_s))
        new.replace(self._file)
        for process in self._processes:
            seen = _seen_by(self._file, process.pid, self._shift_s)
            seen.unlink(missing_ok=True)
            wait_until(lambda p=process, seen=seen: seen.exists() or p.poll() is not None)

    def jump_to(self, unix_s):
        self.jump(unix_s - THIS_MACHINE.wall_ms() // 1000 - self._shift_s)


def _seen_by(file, pid, shift_s):
    return file.with_name(f"clock-{pid}-{shift_s}")


def _be_agent(file):
    real_ms, follow = Environment.wall_ms, AgeClock.follow

    def follow_and_tell(clock, wall_ms, *more):
        follow(clock, wall_ms, *more)
        shift_s = int(file.read_text())
        if abs(wall_ms - real_ms(None) - 1000 * shift_s) < 500:
            _seen_by(file, os.getpid(), shift_s).touch()

    Environment.wall_ms = lambda self: real_ms(self) + 1000 * int(file.read_text())
    AgeClock.follow = follow_and_tell
    runpy.run_module("kvlane_tools.command_line.main", run_name="__main__")


if __name__ == "__main__":
    _be_agent(Path(sys.argv.pop(1)))
