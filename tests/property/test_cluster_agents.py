"""Whole agents keep the cluster's promises under any order of faults, and the checker can tell."""

import asyncio
import inspect
import subprocess
import sys
import weakref
from contextlib import nullcontext
from contextvars import ContextVar
from itertools import count
from typing import NamedTuple

import numpy as np
import pytest

from dpu_agent.backup import checkpoint, known_blocks, repository, saved_conversations
from dpu_agent.cluster.conversations.agreement import Agreement
from dpu_agent.cluster.conversations.copies import ConversationCopies
from dpu_agent.cluster.conversations.members import ConversationMembers
from dpu_agent.cluster.protocol.deletions.journal import DeletionJournal
from dpu_agent.cluster.protocol.limits import NEVER
from dpu_agent.cluster.replication.copies import Copies
from dpu_agent.cluster.replication.handover import Handover
from dpu_agent.cluster.replication.intake import Intake
from dpu_agent.cluster.replication.replicas import MemberReplicas
from dpu_agent.cluster.transport.edge import Edge
from dpu_agent.conversations import parcels
from dpu_agent.conversations.keeper import Keeper
from dpu_agent.conversations.writes import Writes
from dpu_agent.core import block_entries
from dpu_agent.core.local_blocks import LocalBlocks
from dpu_agent.data.tiering._tier_kernels import UNWRITTEN
from dpu_agent.nvmeof.values.claims import Claims
from dpu_agent.nvmeof.values.cluster_values import ClusterValues
from dpu_agent.nvmeof.values.feature import NvmeValues
from kvlane.capsule import KeyStatus
from kvlane.errors import ConversationUnavailableError
from kvlane.kernels.jit import JIT_ENABLED
from kvlane.keys import key_names
from tests.support.cluster.operated_cluster import ADDRESSES, ETCD, committed
from tests.world.agents.agent import SimulatedAgent
from tests.world.agents.chats import Chat, Chats
from tests.world.agents.claims import Claims as Checker
from tests.world.agents.hosts import PLAIN
from tests.world.agents.lanes import put_blocks
from tests.world.agents.story import run_seed
from tests.world.machine import key_rows

pytestmark = pytest.mark.slow
SEEDS = 20 if JIT_ENABLED else 1


@pytest.mark.parametrize("seed", range(SEEDS))
def test_all_claims_hold(seed):
    verdict = run_seed(seed)
    assert not verdict.faults, str(verdict)
    assert verdict.calls > 50


@pytest.mark.parametrize("seed", [pytest.param(0, marks=pytest.mark.hard), *range(1, SEEDS)])
def test_all_claims_hold_in_dense_stories(seed):
    verdict = run_seed(seed, is_dense=True)
    assert not verdict.faults, str(verdict)


def test_a_silent_clone_can_be_forgotten_after_all_members_have_restarted():
    verdict = run_seed(63, is_dense=True)
    assert not verdict.faults, str(verdict)
    assert any("has forgotten 10.0.0.4" in line for line in verdict.story)


def test_a_damaged_block_is_owed_until_a_commit_rewinds_it(new_cluster):
    agent = (cluster := new_cluster(ADDRESSES, 2)).start(2)[0].agent
    chats, chat = Chats(cluster._hosts, cluster), Chat(PLAIN, "guessing", rewinds=True)
    checker = Checker(cluster, cluster._hosts, None, None, chats, None, None)
    assert agent.loop.wait_for(chats.append(agent, chat))
    tokens, _ = agent.loop.wait_for(chats.read(agent, chat))
    *kept, guess = (block.key for block in chat.blocks(tokens))
    cluster.damaged.add(guess)
    for disk in (each.disk for each in cluster.machines):
        disk.blocks[guess] = disk.blocks[guess]._replace(content=bytes(len(guess)))
    assert list(checker._held_blocks(chat, tokens)) == [*kept, guess]
    assert agent.loop.wait_for(chats.append(agent, chat))
    assert list(checker._held_blocks(chat, tokens)) == kept


@pytest.mark.parametrize("seed", [11, 2626])
def test_all_claims_hold_with_backups_of_many_parts(seed, monkeypatch):
    for module in (block_entries, checkpoint, known_blocks, repository):
        monkeypatch.setattr(module, "BACKUP_PART_BLOCKS", 2)
    monkeypatch.setattr(saved_conversations, "BACKUP_PART_CATALOGUE_BYTES", 1)
    monkeypatch.setattr(saved_conversations, "_STEP_BYTES", 1)
    verdict = run_seed(seed)
    assert not verdict.faults, str(verdict)
    assert any("restores the backup" in line for line in verdict.story)


def test_a_story_frees_its_agents(monkeypatch):
    open_agent, agents = SimulatedAgent.open, []

    def note_agent(self):
        agents.append(weakref.ref(self))
        open_agent(self)

    run_seed(2)  # the first call of a kernel may keep its caller's frames
    monkeypatch.setattr(SimulatedAgent, "open", note_agent)
    run_seed(2)
    assert {each() for each in agents} == {None}


@pytest.mark.parametrize("is_planted", [False, True], ids=["product", "planted"])
def test_a_commit_whose_rows_are_lost_while_it_waits_is_not_acknowledged(is_planted, monkeypatch):
    commit_in_turn, check_copies, lost = Writes._commit_in_turn, Checker._check_copies, {}

    async def lose_rows_once(self, draft, request):
        is_first_try = request.commit_id not in lost and not request.HasField("repeated_tokens")
        is_first_try &= not request.conversation.name.startswith("crash")  # never repeated
        if is_first_try and not self._ledger.commits_alone():  # so the host stores them again
            lost[request.commit_id] = draft.blocks[-1].key
            await self._blocks.delete_older(key_rows([draft.blocks[-1].key]), np.array([NEVER]))
        return await commit_in_turn(self, draft, request)

    def check_with_losses(self):
        self._cluster.damaged_alone.update(lost.values())
        check_copies(self)

    async def overlook(*_):
        return False

    monkeypatch.setattr(Writes, "_commit_in_turn", lose_rows_once)
    monkeypatch.setattr(Checker, "_check_copies", check_with_losses)
    if is_planted:
        monkeypatch.setattr(Writes, "_has_lost_rows", overlook)
    verdict = run_seed(3)
    assert any("a copy is missing" in each for each in verdict.faults) == is_planted
    assert any("rows were lost before they had" in line for line in verdict.story) != is_planted


def test_a_commit_whose_replaced_blocks_are_collected_is_acknowledged(monkeypatch):
    has_lost_rows, answers = Writes._has_lost_rows, []

    async def add_a_collected_block(self, committed, keys):
        drafted = np.concatenate([key_rows([bytes(32)]), keys])
        answers.append(await has_lost_rows(self, committed, drafted))
        return answers[-1]

    monkeypatch.setattr(Writes, "_has_lost_rows", add_a_collected_block)
    assert run_seed(3).faults == []
    assert set(answers) == {False}


def test_a_store_whose_block_an_offer_replaces_before_its_stamp_is_told_exists(monkeypatch):
    keep, answers = Copies.keep, []

    async def replace_first(self, store):
        if (store.checksums == UNWRITTEN).any():
            return await keep(self, store)
        await self._own.delete(store.keys)
        others = dict.fromkeys(key_names(store.keys), b"other bytes")
        await put_blocks(self._own, others, store.owner, lambda: True)
        answers.extend(statuses := await keep(self, store))
        return statuses

    monkeypatch.setattr(Copies, "keep", replace_first)
    assert not [each for each in run_seed(3).faults if "other bytes count" in each]
    assert KeyStatus.EXISTS in answers
    assert KeyStatus.OK not in answers


@pytest.mark.parametrize("seed", [0, 1, 3])
def test_a_value_that_is_overwritten_during_a_slow_survey_is_found(seed, monkeypatch):
    search, locate, reading = Edge.search, ClusterValues.locate, ContextVar("reading")

    async def note_read(self, *arguments, **keywords):
        reading.set(True)
        return await locate(self, *arguments, **keywords)

    async def get_the_last_answer_late(self, *arguments):
        answers = await search(self, *arguments)
        await asyncio.sleep(0.02 * reading.get(False))
        return answers

    monkeypatch.setattr(ClusterValues, "locate", note_read)
    monkeypatch.setattr(Edge, "search", get_the_last_answer_late)
    assert run_seed(seed).faults == []


def test_a_conversation_that_arrives_during_a_read_is_checked_before_it_is_listed(monkeypatch):
    fresh_record, read, calls, answers = Agreement._fresh_record, Keeper.read, count(), []

    async def miss_every_second(self, *arguments):
        record = await fresh_record(self, *arguments)
        asyncio.current_task().was_absent = bool(record and next(calls) % 2)
        return None if asyncio.current_task().was_absent else record

    async def note_answer(self, *arguments):
        answer = await read(self, *arguments)
        answers.extend([answer] * asyncio.current_task().was_absent)
        return answer

    monkeypatch.setattr(Agreement, "_fresh_record", miss_every_second)
    monkeypatch.setattr(Keeper, "read", note_answer)
    assert run_seed(4870).faults == []
    assert answers == [None] * len(answers) != []


def test_a_read_asks_the_members_that_an_empty_seed_meets_during_it():
    assert run_seed(7082).faults == []


def test_the_heads_that_drops_leave_in_etcd_stop_no_commit(monkeypatch):
    monkeypatch.setattr(Agreement, "_delete_heads", do_nothing)
    assert run_seed(5130).faults == []


def test_a_conversation_that_cannot_be_found_does_not_end_a_drain(new_cluster, monkeypatch):
    seek, hand_over_all, steps = ConversationMembers._seek, Handover.hand_over_all, []

    async def fail_in_a_drain(self, conversation):
        if inspect.stack(0)[1].function == "replace_copy":
            steps.append("failure")
            raise ConversationUnavailableError("etcd fails")
        return await seek(self, conversation)

    def note_blocks(self, terms):
        steps.append("blocks")
        return hand_over_all(self, terms)

    monkeypatch.setattr(ConversationMembers, "_seek", fail_in_a_drain)
    monkeypatch.setattr(Handover, "hand_over_all", note_blocks)
    first, keeper, *_ = committed(cluster := new_cluster(ADDRESSES, 2, ETCD), 4)
    keeper.agent.loop.wait_for(keeper.agent.leave())
    assert steps[-2:] == ["failure", "blocks"]
    assert cluster.count_tokens(first) == 2


def test_a_seed_is_the_same_story_in_another_process(monkeypatch):
    monkeypatch.setenv("PYTHONHASHSEED", "12345")
    command = sys.executable, "-m", "tests.world", "agents", "--seed", "1", "--seeds", "1"
    replayed = subprocess.run(command, capture_output=True, text=True, check=True)
    assert str(run_seed(1)) in replayed.stdout


delete_older = LocalBlocks.delete_older
settle, spread = parcels.settle, ConversationCopies.spread
begin_store, missed = ClusterValues.begin_store, DeletionJournal.missed


async def do_nothing(*_):
    return 0


async def believe_any_side(*_):
    return lambda _record: True


def believe_any_block(self, keys, *_):
    return np.where(self._own.is_readable(keys), KeyStatus.OK, KeyStatus.NO_SPACE).astype(np.uint8)


def delete_whatever_is_there(self, keys, _floors):
    return delete_older(self, keys, np.full(len(keys), NEVER))


async def leave_older_values(self, key, place, stamp, **_):
    return (await self._copies.secure(key.places[place:][:1], stamp, self._owner_of(key)))[0]


async def store_only_while_all_answer(self, *arguments, **keywords):
    if self.edge.node.roster.away():
        raise self.refusal("a member is away")
    return await begin_store(self, *arguments, **keywords)


async def spread_no_new_fork(self, conversation, **keywords):
    return inspect.stack(0)[1].function == "settle" or await spread(self, conversation, **keywords)


def remove_the_losing_side(ledger, *sides):
    return settle(ledger, *sides[:-1], stays_as_copy=False)


def learn_only_after_an_absence(self, answer):
    return [each for each in missed(self, answer) if self.fencing.was_away_for(each)]


class Planted(NamedTuple):
    """``likely_seed`` is tried first, and has found the fault before."""

    complaint: str
    likely_seed: int
    parts: dict[tuple[object, str], object]


PLANTED = {
    "an old deletion erases a newer write": Planted(
        "an acknowledged write is lost",
        0,
        {(LocalBlocks, "delete_older"): delete_whatever_is_there},
    ),
    "racing NVMe Stores diverge": Planted(
        "members do not converge",
        1,
        {
            (ClusterValues, "finish"): leave_older_values,
            (ClusterValues, "is_settled"): lambda _self, _key, hinted: bool(hinted),
        },
    ),
    "two Stores only if absent succeed": Planted(
        "two Stores only if absent", 4, {(Claims, "on"): lambda *_: nullcontext(NEVER)}
    ),
    "other bytes count as a copy": Planted(
        "other bytes count as a copy",
        5,
        {(Intake, "_statuses"): believe_any_block},
    ),
    "an equal checksum counts as an equal value": Planted(
        "members do not converge",
        3,
        {(NvmeValues, "are_values"): lambda _self, keys: np.zeros(len(keys), np.bool_)},
    ),
    "one silent member stops NVMe Stores": Planted(
        "one silent member stops a writer",
        0,
        {(ClusterValues, "begin_store"): store_only_while_all_answer},
    ),
    "a woken member reads an old version": Planted(
        "an acknowledged commit is lost", 3, {(Agreement, "require_fresh"): believe_any_side}
    ),
    "a snapshot brings deleted blocks back": Planted(
        "a confirmed deletion is undone",
        11,
        {(DeletionJournal, "missed"): learn_only_after_an_absence},
    ),
    "a side that loses takes a copy away": Planted(
        "a commit has too few copies", 18, {(parcels, "settle"): remove_the_losing_side}
    ),
    "a fork discards its copies too early": Planted(
        "a commit has too few copies", 13, {(ConversationCopies, "spread"): spread_no_new_fork}
    ),
    "a damaged block ignores its copy": Planted(
        "a copy is missing without a condition",
        23,
        {(MemberReplicas, "rescue"): do_nothing, (Copies, "_tell_of_losses"): lambda *_: None},
    ),
}


@pytest.mark.parametrize("fault", PLANTED)
def test_a_planted_fault_is_found_within_200_seeds(fault, monkeypatch):
    complaint, likely_seed, parts = PLANTED[fault]
    for (owner, name), planted in parts.items():
        monkeypatch.setattr(owner, name, planted)
    seeds = sorted(range(200), key=likely_seed.__ne__)
    assert any(complaint in text for seed in seeds for text in run_seed(seed).faults)
