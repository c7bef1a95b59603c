"""Kill an agent during backups, prunes, restores and rebuilds: every listed backup restores.

Run ``python -m tests.crash.backups --kills 200``.
"""

import argparse
import itertools
import shutil
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor, wait
from pathlib import Path
from random import Random

from host_driver.connection.channel import open_channel
from kvlane.control.v1.durability_pb2 import RunTaskRequest
from kvlane.control.v1.durability_pb2_grpc import DurabilityServiceStub
from tests.support.backup.backups import disks, found, keys_of, run, running, store, target_in
from tests.support.conversations.chats import heard, host, say

TASKS, NUMBERS = ("create", "prune", "restore", "rebuild"), list(range(48))


class Kills:
    def __init__(self, folder: Path, seed: int) -> None:
        self._files, self._rng = folder / "files", Random(seed)
        self._options = *disks(self._files, 4, 2, "16MiB"), target_in(folder / "target")
        self._spans_s = dict.fromkeys(TASKS, 0.2)
        self._saved, self._saving = {}, None
        """The numbers and tokens in each backup, and in the one that is being made."""
        self._seeds, self.counts = itertools.count(), Counter()

    def play(self, kills: int) -> None:
        for task in [*itertools.islice(itertools.cycle(TASKS), kills), None]:
            with running(*self._options) as agent:
                run(agent, "storage rebuild")
                self._check(agent)
                while task and not self._is_killed_in(agent, task):
                    self._note_backups(agent)

    def _empty(self, agent) -> None:
        with host(agent, "team-a") as dpu:
            dpu.delete(keys_of(NUMBERS))
            dpu.conversation("a").drop()

    def _change(self, agent) -> None:
        self._empty(agent)
        numbers = sorted(self._rng.sample(NUMBERS, self._rng.choice((8, 16, 40))))
        assert not store(agent, numbers).any()
        with host(agent, "team-a") as dpu:
            self._saving = numbers, say(dpu.conversation("a"), next(self._seeds), 40)

    def _note_backups(self, agent) -> list[str]:
        listed = [each["id"] for each in run(agent, "backup list")["backups"]]
        assert not self._saved or max(self._saved) in listed, "the newest backup is gone"
        self._saved = {each: self._saved.get(each, self._saving) for each in listed}
        return listed

    def _check(self, agent) -> None:
        if self._saving:  # a killed restore may have added some blocks, but has harmed none
            assert set(found(agent, NUMBERS)) >= set(self._present)
        for backup in self._note_backups(agent):
            self._empty(agent)
            run(agent, f"backup verify {backup}")
            run(agent, f"backup restore {backup}")
            with host(agent, "team-a") as dpu:
                assert (found(agent, NUMBERS), heard(dpu.conversation("a"))) == self._saved[backup]
            self.counts["restored backups"] += 1

    def _is_killed_in(self, agent, task: str) -> bool:
        self._change(agent)
        if task == "prune" or not self._saved:
            run(agent, "backup create")
            self._note_backups(agent)
        if task == "restore":
            self._empty(agent)
        for number in self._rng.sample(range(4), 2) if task == "rebuild" else ():
            # The agent may create a file at any time, so the directory first leaves its path.
            shutil.rmtree((self._files / f"disk-{number}").rename(self._files / "removed"))
            (self._files / f"disk-{number}").mkdir()
        if task == "create" and len(self._saved) > 2:
            run(agent, "backup prune --keep 1")
        self._present, request = found(agent, NUMBERS), RunTaskRequest(task=task, keep=1)
        with open_channel(agent.control) as channel, ThreadPoolExecutor(1) as thread:
            told, began_s = DurabilityServiceStub(channel).RunTask(request), time.monotonic()
            next(told)
            ended = thread.submit(list, told)
            if wait([ended], self._rng.uniform(0, self._spans_s[task])).done:
                rebuilt = ended.result()[-1].outcome.figures["rebuilt_directories"]
                assert rebuilt == 2 * (task == "rebuild")
                self._spans_s[task] = time.monotonic() - began_s
                return False
            agent.process.kill()
        self.counts[f"kills in {task}"] += 1
        return True


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--kills", type=int, default=200)
    parser.add_argument("--seed", type=int, default=0)
    arguments = parser.parse_args()
    with tempfile.TemporaryDirectory() as temporary:
        (story := Kills(Path(temporary), arguments.seed)).play(arguments.kills)
    print(dict(story.counts))
