"""The backups that a prune leaves."""

from hashlib import sha256

import numpy as np
import pytest

from dpu_agent.backup.manifests import Backup
from dpu_agent.backup.repository import BACKUPS, LOCKS, PACKS, SUCCEEDED, Repository
from dpu_agent.backup.targets import FolderTarget
from dpu_agent.backup.upkeep import prune
from dpu_agent.core.block_entries import ENTRY
from kvlane.control.v1.backups_pb2 import BackupContents, BackupSummary
from kvlane.errors import StorageError


def add_backup(repository, flaw="", log_id=b"log"):
    """Add a backup of one block in a pack of its own, and return its id."""
    name = repository.next_id()
    content = name.encode()
    pack = sha256(content).hexdigest()
    entries = np.zeros(1, ENTRY)
    entries["length"] = entries["stored_length"] = len(content)
    summary = BackupSummary(log_id=log_id, unreadable_blocks=int(flaw == "unreadable blocks"))
    entries["pack"], entries["pack_bytes"] = bytes.fromhex(pack), len(content)
    backup = Backup(summary, BackupContents(), entries)
    if flaw != "missing pack":
        repository.target.put(PACKS, pack, content[:5] if flaw == "cut pack" else content)
    if flaw == "damaged pack":
        repository.distrust([pack])
    repository.target.put(BACKUPS, name, backup.emit())
    return name


@pytest.mark.parametrize("flaw", ["unreadable blocks", "missing pack", "cut pack", "damaged pack"])
def test_the_last_whole_backup_stays_until_a_newer_one_is_whole(tmp_path, flaw):
    repository = Repository(FolderTarget(str(tmp_path)), "writer")
    _, whole, _, flawed = (add_backup(repository, each) for each in ("", "", flaw, flaw))
    outcome = prune(repository, 1, "", lambda *_: None)
    assert repository.ids() == [whole, flawed]
    assert f"{whole} stays as the last one that is whole" in outcome.notes[0]
    newest = add_backup(repository)
    prune(repository, 1, "", lambda *_: None)
    assert repository.ids() == [newest]


@pytest.mark.parametrize("former", [b"another log", b""])
def test_the_last_backup_of_a_former_log_stays_until_it_is_succeeded(tmp_path, former):
    repository = Repository(FolderTarget(str(tmp_path)), "writer")
    older, last, own = (add_backup(repository, log_id=each) for each in (former, former, b"log"))
    for marked, left in ((older, [last, own]), (last, [own])):
        repository.target.put(SUCCEEDED, marked, b"")
        prune(repository, 1, "", lambda *_: None)
        assert repository.ids() == left
    assert repository.ids(SUCCEEDED) == []


class TargetWithoutDeletes(FolderTarget):
    def delete(self, folder, name):
        raise StorageError(f"{folder}/{name}: AccessDenied")


def test_a_writer_that_may_not_delete_takes_and_ends_its_locks(tmp_path):
    writer = Repository(TargetWithoutDeletes(str(tmp_path)), "writer")
    pruner = Repository(FolderTarget(str(tmp_path)), "pruner")
    for stale in ("writer.shared.1", "dead.alone.1"):
        writer.target.put(LOCKS, stale, b"")
    for _ in range(2):
        with writer.locked("shared") as renew:
            renew(True)
            with pytest.raises(StorageError, match="another agent is using"):
                prune(pruner, 1, "", lambda *_: None)
    prune(pruner, 1, "", lambda *_: None)
    assert pruner.target.list(LOCKS) == {}
