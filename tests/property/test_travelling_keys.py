"""Simulated members with a key directory each, under partitions, kills, rotations and destructions.

The checker claims that an acknowledged block outlasts its writer, that all members end with the
same keys, and that none of these was ever destroyed.
"""

from contextlib import suppress
from dataclasses import replace
from random import Random

import pytest

from dpu_agent.cluster.replication.key_exchange import KeyExchange
from dpu_agent.offload.key_directory import KeyDirectory
from dpu_agent.offload.tenant_keys import TenantKeys
from kvlane.capsule import KeyStatus
from kvlane.errors import ConfigError
from tests.support.cluster.operated_cluster import ADDRESSES, heal, part
from tests.world.agents.chats import Chat
from tests.world.agents.hosts import SECRET, key_of

NAMESPACES = [f"{SECRET}/{each}" for each in "abcd"]


class OwnKeys:
    """Three members that share only the master key."""

    def __init__(self, cluster):
        self.cluster, self.directories = cluster, {}
        self.kept, self.destroyed, self._numbers = {}, set(), iter(range(1000))
        site, new_agent = cluster.site, cluster._new_agent

        def with_own_keys(host, disk, clock):
            offload = replace(site.config.offload, key_directory=str(disk.folder / "keys"))
            site.config, self.directories[host] = replace(site.config, offload=offload), offload
            return new_agent(host, disk, clock)

        cluster._new_agent = with_own_keys
        self.machines = cluster.start(3)

    def directory(self, machine):
        return KeyDirectory(self.directories[machine.host])

    def store(self, machine, namespace):
        agent, key = machine.agent, key_of(namespace, next(self._numbers))
        storing = agent.lane.store(agent.session(namespace), {key: key}, persistent=True)
        assert agent.loop.wait_for(storing) == [KeyStatus.OK]
        self.kept[key] = namespace

    def destroy(self, machine, namespace):
        with suppress(ConfigError):  # it has no key yet
            (directory := self.directory(machine)).destroy(namespace)
            self.destroyed |= directory.destroyed_ids()
            self.kept = {key: name for key, name in self.kept.items() if name != namespace}

    def unread_at(self, machine):
        agent, unread = machine.agent, []
        for key, namespace in self.kept.items():
            with suppress(ConfigError):
                if agent.loop.wait_for(agent.lane.retrieve(agent.session(namespace), [key])) == [
                    key
                ]:
                    continue
            unread.append(key)
        return unread

    def faults(self):
        states = [
            {keys.tenant: {*keys.wrapped} for keys in self.directory(each).tenants()}
            for each in self.machines
        ]
        if any(ids & self.destroyed for state in states for ids in state.values()):
            yield "a destroyed key is alive"
        if any(state != states[0] for state in states):
            yield "the keys differ"
        if any(map(self.unread_at, self.machines)):
            yield "an acknowledged block is lost"


def play(keys, seed):
    """Return the faults of one story."""
    rng, cluster = Random(seed), keys.cluster
    for _ in range(6):
        away, writer, operated = rng.sample(keys.machines, 3)
        namespace, is_killed = rng.choice(NAMESPACES), rng.random() < 0.5
        keys.store(away, namespace)
        if is_killed:
            away.agent.kill()
            cluster.wait()
        else:
            part(cluster, away)
        if keys.unread_at(writer):
            return ["an acknowledged block is lost"]
        if rng.random() < 0.5:
            keys.destroy(operated, namespace)
        else:
            keys.directory(rng.choice((away, operated))).add_key(namespace)
        cluster.wait(10)
        keys.store(writer, namespace)
        if is_killed:
            cluster.restart(away)
        heal(cluster)
        if faults := [*keys.faults()]:
            return faults
    return []


@pytest.fixture
def keys(new_cluster):
    return OwnKeys(new_cluster(ADDRESSES, copies=2))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(3))
def test_members_agree_on_their_keys_and_read_all_blocks(keys, seed):
    assert play(keys, seed) == []


@pytest.mark.slow
def test_the_checker_finds_a_merge_that_forgets_destructions(keys, monkeypatch):
    adopt = KeyDirectory.adopt
    monkeypatch.setattr(
        KeyDirectory, "adopt", lambda self, its: adopt(self, TenantKeys(its.tenant, its.wrapped))
    )
    assert "a destroyed key is alive" in play(keys, 0)


@pytest.mark.slow
def test_the_checker_finds_a_replica_that_is_acknowledged_without_its_key(keys, monkeypatch):
    async def lacks_none(*_):
        return set()

    monkeypatch.setattr(KeyExchange, "secure", lacks_none)
    assert play(keys, 0) == ["an acknowledged block is lost"]


@pytest.mark.slow
def test_a_member_that_returns_knows_of_a_destruction_before_it_serves(keys):
    away, operated, _ = keys.machines
    keys.store(away, NAMESPACES[0])
    keys.cluster.wait()
    away.agent.kill()
    keys.destroy(operated, NAMESPACES[0])
    keys.cluster.wait()
    keys.cluster.restart(away)
    keys.cluster.site.network.run_until(lambda: away.agent.serves)
    assert keys.directory(away).destroyed_ids() == keys.destroyed != set()


@pytest.fixture
def without_rounds(monkeypatch):
    async def never(*_):
        pass

    monkeypatch.setattr(KeyExchange, "_learn_from", never)


@pytest.mark.slow
@pytest.mark.usefixtures("without_rounds")
def test_a_member_that_leaves_hands_cached_blocks_over_with_their_keys(keys):
    giver, *others = keys.machines
    agent, key = giver.agent, key_of(SECRET, 0)
    agent.loop.wait_for(agent.lane.store(agent.session(SECRET), {key: key}, persistent=False))
    assert agent.loop.wait_for(agent.member.hand_over()).taken == 1
    made = keys.directory(giver).read(SECRET).wrapped
    assert any(keys.directory(each).read(SECRET).wrapped == made for each in others)


@pytest.mark.slow
@pytest.mark.usefixtures("without_rounds")
def test_the_replica_of_a_commit_has_the_key_of_its_tokens(keys):
    writer, *others = keys.machines
    assert keys.cluster.commit(writer, Chat(SECRET, "chat", is_held=False))
    made = keys.directory(writer).read(SECRET).wrapped
    assert any(keys.directory(each).read(SECRET).wrapped == made for each in others)
