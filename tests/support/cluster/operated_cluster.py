"""A simulated cluster that a test operates step by step."""

from dataclasses import replace
from unittest.mock import patch

import pytest

from dpu_agent.cluster.protocol.limits import SECOND
from dpu_agent.conversations.catalogue import COPIES
from kvlane.control.v1.conversations_pb2 import ChangeConversationRequest, ReadConversationRequest
from kvlane.errors import ConversationUnavailableError
from tests.world.agents.chats import Chat, Chats
from tests.world.agents.cluster import Cluster, host_of
from tests.world.agents.hosts import PLAIN, key_of

KEY = key_of(PLAIN, 0)
CHAT = Chat(PLAIN, "chat", is_held=False)
NAME, ADDRESSES = ["members"], [host_of(0), host_of(1)]
ETCD = ("etcd:2379",)
with_and_without_etcd = pytest.mark.parametrize("etcd", [(), ETCD], ids=["alone", "etcd"])


class Operated(Cluster):
    """A simulated cluster whose calls block the test."""

    def wait(self, seconds=20):
        self.site.network.run(seconds * SECOND)

    def start(self, count):
        machines = [self.add() for _ in range(count)]
        self.wait()
        return machines

    def cut_off(self, *numbers):
        some = frozenset(map(host_of, numbers))
        rest = frozenset(map(host_of, range(9))) - some
        self.site.network.cuts += [(some, rest), (rest, some)]

    def renew_disk(self, machine):
        self.replace_disk(machine, self.new_disk())
        self.restart(machine)

    def call(self, machine, name, argument, **keywords):
        agent = machine.agent
        work = getattr(agent.lane, name)(agent.session(PLAIN), argument, **keywords)
        return agent.loop.wait_for(work)[0]

    def store(self, machine):
        return self.call(machine, "store", {KEY: KEY}, persistent=True)

    def commit(self, machine, chat=CHAT, skipped_tokens=0):
        chats = Chats(self._hosts, self)
        for _ in range(skipped_tokens):
            next(chats._tokens)
        with patch.object(self, "choose_agent", lambda: machine.agent):  # also for its retries
            return machine.agent.loop.wait_for(chats.append(machine.agent, chat))

    def change(self, machine, chat=CHAT, **change):
        request = ChangeConversationRequest(conversation=chat.named, **change)
        return machine.agent.loop.wait_for(machine.agent.conversations.change(request))

    def count_tokens(self, machine, chat=CHAT):
        reading = machine.agent.conversations.read(ReadConversationRequest(conversation=chat.named))
        return len(machine.agent.loop.wait_for(reading).blocks.tokens)

    def share(self, **settings):
        """Change shared settings in the files of all members."""
        section = self.site.config.cluster
        section = replace(section, shared=replace(section.shared, **settings))
        self.site.config = replace(self.site.config, cluster=section)
        for agent in self.running():
            agent.loop.call_soon(agent.member.reconfigure, self.site.config)
        self.wait(1)

    def delete(self, machine):
        return self.call(machine, "delete", [KEY])

    def retrieve(self, machine):
        return self.call(machine, "retrieve", [KEY])


def hold(cluster, machine, lease="", ttl_ms=3_600_000):
    cluster.change(machine, hold={"lease": lease, "ttl_ms": ttl_ms})


def drop_unconfirmed(cluster, machine, chat=CHAT):
    with pytest.raises(ConversationUnavailableError, match="applied but not confirmed"):
        cluster.change(machine, chat, drop=True)


def records(machine, where="1"):
    return machine.agent.keeper.ledger.catalogue.records(where)


def committed(cluster, count, chat=CHAT):
    """Return the member with the conversation, the one with its copy, and then the others."""
    first, *others = cluster.start(count)
    assert cluster.commit(first, chat)
    return first, *sorted(others, key=lambda each: not records(each, COPIES))


def part(cluster, *machines):
    cluster.cut_off(*map(cluster.machines.index, machines))
    cluster.wait()


def heal(cluster):
    cluster.site.network.cuts.clear()
    cluster.wait(60)
    assert not any(each.agent.causes() for each in cluster.machines)


def forget(machine, lost):
    machine.agent.loop.wait_for(machine.agent.forget(lost.agent.member.node.mail.address))


def drop_blocks(machine):
    machine.agent.loop.wait_for(machine.agent.member.deletions.admit(drops=True))


def stop(machine):
    machine.agent.loop.wait_for(machine.agent.stop())
    machine.agent.kill()


def store_value(machine, value=b"value", key=b"key"):
    machine.agent.loop.wait_for(machine.agent.nvme.store(key, value, 0))


def retrieve_value(machine, key=b"key"):
    return machine.agent.loop.wait_for(machine.agent.nvme.retrieve(key))
