"""No token outlasts its tenant's ``max_age_s``, in any version, fork, replica or restore."""

from dataclasses import replace
from random import Random

import pytest

from dpu_agent.cluster.protocol.limits import SECOND
from dpu_agent.conversations import keeper, ledger
from dpu_agent.conversations.ages import ERASED_NAME, MaxAges
from dpu_agent.conversations.collection import Collection
from dpu_agent.tenants.config import TenantConfig
from kvlane.control.v1.conversations_pb2 import ReadConversationRequest
from kvlane.errors import StaleVersionError
from tests.support.cluster.operated_cluster import ADDRESSES, CHAT, records
from tests.world.agents.chats import commit_rows
from tests.world.agents.hosts import PLAIN

pytestmark = pytest.mark.slow
MAX_AGE_S, STEPS = 40, 30
SLACK_S = 5  # the machines' clocks differ


class Story:
    """Each token is the second of its commit."""

    def __init__(self, cluster, seed):
        tenants = {PLAIN: TenantConfig(max_age_s=MAX_AGE_S)}
        cluster.site.config = replace(cluster.site.config, tenants=tenants)
        self.cluster, self.rng, self.machines = cluster, Random(seed), cluster.start(3)
        self.versions = {CHAT: {}}

    @property
    def now_s(self):
        return self.cluster.site.network.now // SECOND

    def read(self, chat, number=0):
        agent = self.rng.choice(self.machines).agent
        request = ReadConversationRequest(conversation=chat.named, version=number)
        answer = agent.loop.wait_for(agent.conversations.read(request))
        return [int.from_bytes(e, "little") for e in answer.blocks.tokens if e], answer

    def commit(self, chat, kept):
        agent, known = self.rng.choice(self.machines).agent, self.versions[chat]
        base = self.read(chat)[1].conversation.versions[-1].stamp if known else b""
        request = chat.write_request(tokens := [*kept, self.now_s], len(kept), base)
        request.draft = self.now_s
        facts = agent.loop.wait_for(commit_rows(agent, request, holds=False))
        known[facts.versions[-1].number] = tokens

    def append(self, chat):
        known = self.versions[chat]
        try:
            self.commit(chat, kept := known[max(known)] if known else [])
        except StaleVersionError:
            assert self.now_s - kept[0] >= MAX_AGE_S - SLACK_S
            self.commit(chat, [])

    def rewrite(self, chat):
        self.commit(chat, [])

    def fork(self, chat):
        fork, number = chat._replace(name=f"fork-{self.now_s}"), self.kept_number(chat)
        self.cluster.change(self.machines[0], chat, fork={"name": fork.name, "version": number})
        self.versions[fork] = {1: self.versions[chat][number]}

    def revert(self, chat):
        known, number = self.versions[chat], self.kept_number(chat)
        base = self.read(chat)[1].conversation.versions[-1].stamp
        self.cluster.change(self.machines[1], chat, revert={"version": number, "base": base})
        known[max(known) + 1] = known[number]

    def restart(self, _chat):
        self.cluster.restart(self.rng.choice(self.machines))
        self.cluster.wait(8)

    def kept_number(self, chat):
        return self.rng.choice(list(self.versions[chat])[-4:])

    def check(self, chat):
        tokens = self.versions[chat][number := self.kept_number(chat)]
        got, answer = self.read(chat, number)
        age_s = self.now_s - tokens[0]
        assert sum(answer.blocks.counts) == len(tokens), "a lost version reads as whole"
        assert got == tokens or age_s >= MAX_AGE_S - SLACK_S, "a token has expired early"
        assert got == [] or age_s <= MAX_AGE_S + SLACK_S, "a token outlasts its age"

    def play(self):
        self.append(CHAT)
        steps = [self.append] * 6 + [self.rewrite, self.fork, self.revert, self.restart]
        for _ in range(STEPS):
            self.cluster.wait(self.rng.randint(1, 5))
            self.rng.choice(steps)(self.rng.choice(list(self.versions)))
            for chat in self.versions:
                self.check(chat)
        self.cluster.wait(MAX_AGE_S + 10)
        self.check_erased()

    def check_erased(self):
        for machine in self.machines:
            catalogue = machine.agent.keeper.ledger.catalogue
            assert not catalogue.run("SELECT 1 FROM nodes WHERE length(tokens)"), "a token rests"
            assert {each.facts.name for each in records(machine)} <= {ERASED_NAME}


@pytest.mark.parametrize("seed", range(3))
def test_tokens_last_just_for_their_age(seed, new_cluster):
    Story(new_cluster(ADDRESSES, 2), seed).play()


def test_a_restore_brings_no_expired_token_back(new_cluster):
    story = Story(cluster := new_cluster(ADDRESSES, 2), 0)
    story.append(CHAT)
    owner = next(each for each in story.machines if records(each, "created_ms < 1 << 60"))
    owner.agent.loop.wait_for(owner.agent.back_up(owner.backups))
    cluster.change(owner, drop=True)
    cluster.wait(MAX_AGE_S)
    owner.agent.loop.wait_for(owner.agent.restore(owner.backups))
    story.check(CHAT)
    cluster.wait(10)
    story.check_erased()


def newest_commit_ms(_facts, version):
    return version.committed_ms


PLANTED = {
    "an append renews": ("outlasts its age", ledger, "oldest_ms_of", newest_commit_ms),
    "a fork renews": ("outlasts its age", keeper, "oldest_ms_of", lambda *_: 1 << 60),
    "nothing expires": ("outlasts its age", MaxAges, "has_expired", lambda *_: False),
    "an expired version is empty": ("reads as whole", keeper, "lost_blocks", lambda _: []),
    "nothing is erased": ("a token rests", Collection, "_erase", lambda *_: False),
}


@pytest.mark.parametrize("fault", PLANTED)
def test_the_story_finds_a_planted_fault(fault, new_cluster, monkeypatch):
    complaint, *planted = PLANTED[fault]
    monkeypatch.setattr(*planted)
    with pytest.raises(AssertionError, match=complaint):
        Story(new_cluster(ADDRESSES, 2), 0).play()
