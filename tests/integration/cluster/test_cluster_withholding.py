"""A member that may have missed deletions serves nothing, by any way into it."""

import signal

import pytest

from dpu_agent.nvmeof.wire import Status
from host_driver import ConversationClient, KeyStatus, errors
from kvlane_tools.nvme_host import NvmeHost
from tests.support.cluster.clusters import (
    cluster_of,
    command,
    files_in,
    host_of,
    keys_of,
    retrieved,
    shared,
    store,
)
from tests.support.conversations.chats import host, say, stats
from tests.support.nvmeof.nvme import status_of
from tests.support.waiting import wait_until

OPTIONS = (
    "--set=cluster.network=local",
    "--nvmeof=tcp://127.0.0.1:0",
    "--set=nvmeof.namespaces={kv: {id: 1, hosts: any, persistent: true}}",
)


def nvme(agent):
    return NvmeHost(agent.nvmeof[0], buffer_bytes=65536)


@pytest.mark.slow
def test_a_withholding_member_refuses_nvme_commands_and_calls_by_name(tmp_path):
    folders = [files_in(tmp_path / name) for name in "ab"]
    with cluster_of(0, *OPTIONS) as cluster:
        sound, outdated = cluster.add_together(folders)
        cluster.settle()
        with nvme(outdated) as device, host(outdated) as dpu:
            device.store(b"key", b"old")
            say(dpu.conversation("a"), 0, 21)
        outdated.process.terminate()
        assert outdated.process.wait() == 0
        cluster.settle()
        command(sound, "forget", outdated.address)
        with nvme(sound) as device:
            device.store(b"key", b"new")
        outdated = cluster.add(*folders[1])
        wait_until(lambda: "forgotten" in stats(outdated).conditions.get("blocks_withheld", ""))
        with nvme(outdated) as device:
            calls = device.retrieve, device.exist, device.delete, device.list_keys
            statuses = {status_of(call, b"key") for call in calls}
            statuses.add(status_of(device.store, b"key", b"third"))
            assert statuses == {Status.NAMESPACE_NOT_READY}
            with pytest.raises(errors.DrainingError, match="withholds"):
                ConversationClient(outdated.control).fork("a", "b")
            command(outdated, "drop")
            cluster.settle()
            assert device.retrieve(b"key")[0] == b"new"


@pytest.mark.slow
def test_a_member_that_is_forgotten_while_silent_brings_nothing_back(tmp_path):
    deleted, cached = keys_of(1, 8), keys_of(2, 8)
    with cluster_of(0, *OPTIONS, shared(copies=2)) as cluster:
        silent, *others = cluster.add_together([files_in(tmp_path / name) for name in "abc"])
        cluster.settle()
        with nvme(silent) as device, host(silent) as talker:
            device.store(b"key", b"old")
            say(talker.conversation("a"), 0, 21)
        sound = others[0]
        with host_of(silent) as old, host_of(sound) as dpu, host(sound) as talker:
            store(old, deleted, persistent=True)
            store(old, cached)
            silent.process.send_signal(signal.SIGSTOP)
            wait_until(lambda: all(each.figures()["dead_members"] for each in others))
            command(sound, "forget", silent.address)
            wait_until(lambda: KeyStatus.ABORTED not in dpu.delete(deleted))
            with nvme(sound) as device:
                device.store(b"key", b"new")
                talker.conversation("a").drop()
                silent.process.send_signal(signal.SIGCONT)

                def is_back():
                    assert not any(retrieved(dpu, deleted))
                    assert device.retrieve(b"key")[0] == b"new"
                    assert talker.conversation("a").version == 0
                    is_known = sound.figures()["alive_members"] == 3
                    return is_known and "blocks_withheld" in stats(silent).conditions

                wait_until(is_back)
            with pytest.raises(errors.KvlaneError):
                old.exist(deleted)
            assert not dpu.exist(cached).any()
            command(silent, "keep")
            cluster.settle()
            assert all(retrieved(dpu, cached))
