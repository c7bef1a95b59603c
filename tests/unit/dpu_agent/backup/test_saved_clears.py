"""The copy of the record of clears in a target."""

import asyncio
import threading
from types import SimpleNamespace

from dpu_agent.backup import saved_clears
from dpu_agent.backup.manifests import Backup
from dpu_agent.backup.repository import Repository
from dpu_agent.backup.targets import FolderTarget
from dpu_agent.base.mirrored_file import MirroredFiles
from dpu_agent.config import AgentConfig, BackupConfig
from dpu_agent.core.generations import Generations, Record
from dpu_agent.upkeep.clearing.missed_clears import Gap
from kvlane.control.v1.backups_pb2 import BackupSummary
from tests.support.waiting import until


def test_a_silent_target_does_not_hold_up_a_clear(tmp_path, monkeypatch):
    monkeypatch.setattr(saved_clears, "_CLEAR_WAITS_S", 0)
    answers, generations, log_id = threading.Event(), Generations(), bytes(16)
    config = AgentConfig(backup=BackupConfig(target=str(tmp_path), restore_from=str(tmp_path)))
    generations.learn(Record(1, {}, removals := {"all of tenant:shop": 7}))
    Repository(FolderTarget(str(tmp_path))).mark_as_new()

    def repository(url):
        answers.wait()
        return Repository(FolderTarget(url))

    async def clear_and_restore():
        agent = SimpleNamespace(generations=generations, mirrored=MirroredFiles())
        loop = asyncio.get_running_loop()
        parts = SimpleNamespace(agent=agent, config=lambda: config, loop=loop)
        saved = saved_clears.SavedClears(parts, SimpleNamespace(gap=Gap()), repository, log_id, "w")
        saved.note_backups(str(tmp_path), "newest")
        try:
            assert "slow to answer" in (await asyncio.to_thread(saved.save_briefly))[0]
        finally:
            answers.set()
        await until(lambda: (tmp_path / "clears" / log_id.hex()).exists())
        agent.generations = Generations()
        assert not saved.learn(Backup(BackupSummary(log_id=log_id), None, None), 1)
        return agent.generations.record.removals

    assert asyncio.run(clear_and_restore()) == removals
