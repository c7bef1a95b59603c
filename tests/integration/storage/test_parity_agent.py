"""A real agent above six directories: blocks and conversations outlast any two."""

import shutil
from pathlib import Path

import pytest

from dpu_agent.security.cluster_key_file import add_key
from host_driver import KeyStatus, errors
from tests.support.backup.backups import delete, disks, found, run, running, store
from tests.support.conversations.chats import heard, host, say, stats
from tests.support.offload.pipelines import KeyPlace
from tests.support.waiting import wait_until


def states(agent, exit_code=1):
    return [each["state"] for each in run(agent, "storage status", exit_code)["directories"]]


@pytest.mark.hard
@pytest.mark.slow
def test_blocks_and_conversations_outlast_all_disks_in_turn(tmp_path):
    options, said = disks(folder := tmp_path / "files", 6, 2, "16MiB"), []
    with running(*options) as agent, host(agent) as dpu:
        assert not store(agent, range(100)).any()
        delete(agent, range(10))
        said += say(dpu.conversation("a"), 0, 100)
        assert states(agent, 0) == ["sound"] * 6
    for turn, lost in enumerate([(0, 1), (2, 3), (4, 5)], 1):
        for number in lost:
            shutil.rmtree(folder / f"disk-{number}")
        with running(*options) as agent, host(agent) as dpu:
            assert found(agent, range(100)) == list(range(10, 100))
            chat = dpu.conversation("a")
            assert heard(chat) == said
            assert states(agent).count("missing") == 2
            if turn == 1:
                assert store(agent, [200]).tolist() == [KeyStatus.NOT_PERSISTENT]
                with pytest.raises(errors.KvlaneError, match="lowest tier"):
                    say(dpu.conversation("b"), 9, 20)
                wait_until(lambda: "parity_exhausted" in stats(agent).conditions)
                assert "disk-0" in stats(agent).conditions["parity_degraded"]
                assert "mount its device" in run(agent, "storage rebuild", 2)
            for number in lost:
                (folder / f"disk-{number}").mkdir()
            assert run(agent, "storage rebuild")["rebuilt_directories"] == 2
            assert not store(agent, [200 + turn]).any()
            said += say(chat, turn, 30)
            assert run(agent, "storage scrub")["repaired_pages"] == 0


@pytest.mark.slow
def test_a_directory_that_is_removed_under_a_running_agent_is_replaced(tmp_path):
    options = disks(folder := tmp_path / "files", 4, 2, "16MiB")
    with running(*options) as agent, host(agent) as dpu:
        said = say(chat := dpu.conversation("a"), 0, 100)
        (folder / "disk-0").rename(tmp_path / "away")
        assert states(agent) == ["failed", "sound", "sound", "sound"]
        assert not store(agent, range(20)).any()
        said += say(chat, 1, 30)
        assert len(list(folder.glob("*/conversations.db"))) == 3
    (tmp_path / "away").rename(folder / "disk-0")
    with running(*options) as agent, host(agent) as dpu:
        assert (states(agent)[0], heard(dpu.conversation("a"))) == ("stale", said)
        assert run(agent, "storage rebuild")["rebuilt_directories"] == 1
        assert found(agent, range(20)) == list(range(20))
        for number in range(3):
            shutil.rmtree(folder / f"disk-{number}")
        assert states(agent) == ["failed", "failed", "failed", "sound"]


def test_a_damaged_copy_of_the_catalogue_is_outvoted(tmp_path):
    options = disks(folder := tmp_path / "files", 4, 2, "16MiB")
    with running(*options) as agent, host(agent) as dpu:
        said = say(dpu.conversation("a-long-name"), 0, 100)
        assert run(agent, "storage scrub")["repaired_catalogues"] == 0
        sound = (path := folder / "disk-0/conversations.db").read_bytes()
        tokens = said[0].to_bytes(4, "little")
        assert tokens in sound
        # In place: the collector would meet a truncated file, and repair it before the scrub.
        with path.open("r+b") as file:
            file.write(sound.replace(tokens, b"????"))
        assert run(agent, "storage scrub")["repaired_catalogues"] == 1
    (folder / "disk-0/conversations.db").write_bytes(sound[:5000])
    with running(*options) as agent, host(agent) as dpu:
        assert heard(dpu.conversation("a-long-name")) == said


@pytest.mark.slow
def test_the_lists_of_keys_and_members_outlast_damage_and_a_new_directory(tmp_path):
    add_key(tmp_path / "cluster.keys")
    options = *disks(folder := tmp_path / "files", 4, 2, "16MiB"), *KeyPlace(tmp_path).agent_options
    options += "--set=offload.pipeline=aes-256-gcm", "--set=cluster.listen=127.0.0.1:0"
    options += (f"--set=cluster.key_file={tmp_path}/cluster.keys",)
    paths = [folder / "disk-2" / name for name in ("needed-keys.json", "members.json")]

    def flip_bits():
        for path in paths:
            damaged = bytearray(path.read_bytes())
            damaged[-5] ^= 1
            path.write_bytes(damaged)

    def are_mirrored():
        mirrors = [list(folder.glob(f"*/{path.name}")) for path in paths]
        return all(len(some) == 4 and len({*map(Path.read_text, some)}) == 1 for some in mirrors)

    with running(*options) as agent:
        store(agent, range(5))
        wait_until(are_mirrored)
        flip_bits()
        assert run(agent, "storage scrub")["repaired_mirrors"] == 2
        assert are_mirrored()
    flip_bits()
    shutil.rmtree(folder / "disk-3")
    with running(*options) as agent:
        assert found(agent, range(5)) == list(range(5))
        (folder / "disk-3").mkdir()
        assert run(agent, "storage rebuild")["rebuilt_directories"] == 1
        store(agent, range(5), "team-b")
        wait_until(are_mirrored)
