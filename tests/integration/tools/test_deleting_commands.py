"""A command that deletes asks first, with counts, and deletes nothing without the answer yes."""

import pytest

from host_driver.admin import AdminClient
from host_driver.conversations.by_name import ConversationClient
from tests.support.agent.replays import kvlane
from tests.support.backup.backups import disks, keys_of, run, running, store, target_in
from tests.support.cluster.clusters import cluster_of, command, files_in
from tests.support.conversations.chats import heard, host, say, stats
from tests.support.waiting import wait_until


def declined(*words):
    """Answer no, Enter and nothing, and return the question."""
    for typed in ("n\n", "\n", ""):
        done = kvlane(*words, typed=typed, exit_code=1)
        assert "[y/N]" in done.stderr
    assert "pass --yes" in done.stderr
    return done.stderr


def refused(*words):
    """Return the error, which must come without a question."""
    done = kvlane(*words, exit_code=2)
    assert "[y/N]" not in done.stderr
    return done.stderr


@pytest.fixture
def agent(tmp_path):
    options = *disks(tmp_path / "files"), target_in(tmp_path / "backups"), "--set=backup.keep=9"
    with running(*options) as agent:
        yield agent


def backups_of(agent):
    return [each.id for each in AdminClient(agent.control).list_backups()]


def test_a_conversation_is_dropped_only_after_a_yes(agent):
    drop = "conversations", "drop", f"--target={agent.control}"
    with host(agent) as dpu:
        said = say(chat := dpu.conversation("a"), 0, 64)
        ConversationClient(agent.control).hold("a", 600)
        assert "1 version with 4 blocks in 'chat', held" in declined(*drop, "a")
        assert heard(chat) == said
    for words in (["b"], ["a", "--tenant=chap"], ["b", "--yes"], ["a", "--tenant=chap", "--yes"]):
        assert "does not exist" in refused(*drop, *words)
    kvlane(*drop, "a", typed="y\n")
    assert not ConversationClient(agent.control).find().conversations


@pytest.mark.slow
def test_backups_are_removed_only_after_a_yes(agent):
    prune = "backup", "prune", f"--target={agent.control}"
    store(agent, range(5))
    ids = [run(agent, "backup create")["backup"] for _ in range(4)]
    assert f"3 of 4 backups ({ids[0]} to {ids[2]})" in declined(*prune, "--keep=1")
    assert "5 blocks and 0 conversations, and keep 3" in declined(*prune, "--remove", ids[1])
    assert "no backup 'old'" in refused(*prune, "--remove=old")
    assert "no backup 'old'" in refused(*prune, "--remove=old", "--yes")
    assert "[y/N]" not in kvlane(*prune).stderr  # backup.keep leaves nothing to remove
    assert backups_of(agent) == ids
    kvlane(*prune, "--remove", ids[1], typed="y\n")
    kvlane(*prune, "--keep=2", typed="y\n")
    assert backups_of(agent) == ids[2:]


@pytest.mark.slow
def test_a_restore_asks_only_if_it_may_replace_values(agent):
    restore = "backup", "restore", f"--target={agent.control}"
    store(agent, range(5))
    made = run(agent, "backup create")["backup"]
    assert f"{made} with 5 blocks" in declined(*restore, "--overwritten-values")
    assert "no backup 'old'" in refused(*restore, "old", "--overwritten-values")
    assert "nothing of tenant" in refused(*restore, "--tenant=team_a")
    assert "[y/N]" not in kvlane(*restore).stderr
    kvlane(*restore, "--overwritten-values", typed="y\n")


@pytest.mark.slow
def test_a_rebuild_empties_a_directory_only_after_a_yes(tmp_path):
    options, stale = disks(tmp_path / "files", 4, 2, "16MiB"), tmp_path / "files" / "disk-0"
    with running(*options) as agent:
        assert not store(agent, range(10)).any()
        stale.rename(tmp_path / "away")
        run(agent, "storage status", 1)
        assert not store(agent, range(10, 20)).any()
    (tmp_path / "away").rename(stale)
    with running(*options) as agent:
        before = {each: each.stat().st_mtime_ns for each in stale.glob("segment-*")}
        question = declined("storage", "rebuild", agent.control)
        assert "1 of 4 directories" in question
        assert f"{stale} (stale)" in question
        assert {each: each.stat().st_mtime_ns for each in stale.glob("segment-*")} == before != {}
        kvlane("storage", "rebuild", agent.control, typed="y\n")
        run(agent, "storage status")


@pytest.mark.slow
def test_a_fenced_node_drops_its_data_only_after_a_yes(tmp_path):
    folders = [files_in(tmp_path / name) for name in "ab"]
    with cluster_of(0) as cluster:
        sound, forgotten = cluster.add_together(folders)
        cluster.settle()
        with host(forgotten) as dpu:
            assert dpu.store(keys_of(range(7)), [b"the only copy"] * 7, persistent=True).ok.all()
        assert "withholds nothing" in refused("cluster", "drop", forgotten.control)
        forgotten.process.terminate()
        assert forgotten.process.wait() == 0
        cluster.settle()
        command(sound, "forget", forgotten.address)
        fenced = cluster.add(*folders[1])
        wait_until(lambda: "forgotten" in stats(fenced).conditions.get("blocks_withheld", ""))
        question = declined("cluster", "drop", fenced.control)
        assert "7 blocks on SSD, 0 in memory, and 0 conversations" in question
        dropped = kvlane("cluster", "drop", fenced.control, typed="y\n")
        assert dropped.stdout.split()[-2:] == ["dropped_blocks", "7"]
        with host(fenced) as dpu:
            assert not dpu.exist(keys_of(range(7))).any()
