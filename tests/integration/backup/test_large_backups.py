"""Backups whose manifests have parts, and scrubs that go on."""

import json

import numpy as np
import pytest

from host_driver import AdminClient
from kvlane.limits import BACKUP_PART_BLOCKS
from tests.support.backup.backups import disks, run, running, store, target_in
from tests.support.blocks import random_keys
from tests.support.conversations.chats import host
from tests.support.waiting import wait_until


def present(agent, keys):
    """Which blocks the agent has; each holds its key."""
    got = np.zeros_like(keys)
    with host(agent) as dpu:
        ok = dpu.retrieve(keys, got).ok
    assert (got == keys)[ok].all()
    return ok


@pytest.mark.slow
def test_a_backup_in_parts_is_built_on_pruned_checked_and_restored(tmp_path):
    keys, target = random_keys(BACKUP_PART_BLOCKS + 900), tmp_path / "target"
    is_left = np.arange(len(keys)) % 4 == 0
    is_left[:500] = True
    with running(*disks(tmp_path / "old"), target_in(target)) as agent, host(agent) as dpu:
        assert dpu.store(keys, keys, persistent=True).ok.all()
        first = run(agent, "backup create")
        (part,) = target.glob("parts/*")
        assert (first["blocks"], run(agent, "backup create")["sent_bytes"]) == (len(keys), 0)
        assert run(agent, "backup verify")["blocks"] == len(keys)
        part.write_bytes(part.read_bytes()[:-1])
        for command in ("verify", "restore"):
            assert "of its manifest is missing" in run(
                agent, f"backup {command} {first['backup']}", 2
            )
        assert "is missing or damaged" in run(agent, "backup list")["backups"][0]["damage"]
        assert run(agent, "backup prune --keep 1")["freed_bytes"] == 0
        assert len(list(target.glob("parts/*"))) == 1
        with running(*disks(tmp_path / "whole"), target_in(target, "restore_from")) as other:
            assert present(other, keys).all()
        dpu.delete(keys[~is_left])
        more = random_keys(BACKUP_PART_BLOCKS, 5)
        for some in np.split(more, 16):  # the blocks of one call arrive in any order
            assert dpu.store(some, some).ok.all()
        run(agent, "backup create")
        assert run(agent, "backup prune --keep 1")["freed_bytes"] > 4096 * len(keys) // 2
        assert run(agent, "backup create")["sent_bytes"] == 0
        oldest = run(agent, "backup list")["backups"][0]["id"]
    with running(*disks(tmp_path / "small", capacity="32MiB"), target_in(target)) as agent:
        assert 0 < run(agent, f"backup restore {oldest}")["skipped_blocks"] < len(more)
        assert (present(agent, keys) == is_left).all()
        older, newer = np.split(present(agent, more), 2)
        assert newer.sum() > 2 * older.sum()  # compaction has moved some of the older ones


@pytest.mark.slow
def test_a_scrub_goes_on_where_it_was_stopped_also_after_a_kill(tmp_path):
    options = *disks(tmp_path / "files", 2), "--nvme-segment=1MiB"
    bookmarks = [tmp_path / f"files/disk-{number}/scrub.json" for number in range(2)]

    def stop_halfway(done, total):
        if done > total / 3:
            raise InterruptedError

    with running(*options) as agent:
        store(agent, range(300))
        whole = run(agent, "storage scrub")["checked_bytes"]
        with pytest.raises(InterruptedError):
            AdminClient(agent.control).scrub(bytes_per_s=4 << 20, on_progress=stop_halfway)
        wait_until(lambda: all(each.exists() for each in bookmarks))
        assert json.loads(bookmarks[0].read_text())["after"] > 0
    with running(*options) as agent:
        rest = run(agent, "storage scrub")
        assert 0 < rest["checked_bytes"] < 0.9 * whole
        assert "went on" in rest["notes"][0]
        assert not any(each.exists() for each in bookmarks)
        assert run(agent, "storage scrub")["checked_bytes"] >= whole
