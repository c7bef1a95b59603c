"""``max_age_s`` ends a tenant's blocks and conversations, wherever they are."""

from contextlib import ExitStack, closing

import numpy as np
import pytest

from dpu_agent.features.isolation.feature import CONSENT
from host_driver import ConversationClient, Namespace
from host_driver.integrations.agent_link import AgentLink
from tests.support.agent.periods import one_period, period_now, with_enough_time
from tests.support.backup.backups import (
    disks,
    found,
    keys_of,
    refusal_of,
    run,
    running,
    store,
    target_in,
)
from tests.support.cluster.clusters import cluster_of, files_in, shared
from tests.support.conversations.chats import BLOCK_BYTES, heard, host, say, stats
from tests.support.waiting import wait_until

NAMES = "short/model", "long/model", "plain"
SOME = list(range(4))


def tenants(short_s):
    ages_s = {"short": short_s, "long": 365 * 86_400}
    return [f"--set=tenants.{name}={{max_age_s: {each}}}" for name, each in ages_s.items()]


def blocks_in(agent):
    status = stats(agent)
    return status.store.blocks + status.device_counters["nvme_blocks"]


@pytest.mark.slow
def test_neither_a_restart_nor_a_restore_brings_an_expired_block_back(tmp_path):
    def back_up(age_s):
        files, backups = disks(tmp_path / f"files-{age_s}"), tmp_path / f"backups-{age_s}"
        with running(*tenants(age_s), *files, target_in(backups)) as agent:
            for name in NAMES[1:]:
                store(agent, SOME, name)
            with one_period(age_s):
                store(agent, SOME, NAMES[0])
                run(agent, "backup create")
                assert found(agent, SOME, NAMES[0]) == SOME
                agent.process.kill()  # before its sweep
        return age_s, files, backups

    age_s, files, backups = with_enough_time(back_up)
    for options in files, [*disks(tmp_path / "new"), target_in(backups, "restore_from")]:
        with running(*tenants(age_s), *options) as agent:
            assert [found(agent, SOME, name) for name in NAMES] == [[], SOME, SOME]
            wait_until(lambda: stats(agent).device_counters["nvme_blocks"] == 2 * len(SOME))


@pytest.mark.slow
@pytest.mark.parametrize("ages_s", [(0, 9**8), (9**8, 8**8), (9**8, 0)], ids=str)
def test_another_max_age_takes_persistent_blocks_only_with_consent(tmp_path, ages_s):
    files = disks(tmp_path / "files")
    former, new = ([f"--set=tenants.short={{max_age_s: {each}}}"] * bool(each) for each in ages_s)
    with running(*former, *files) as agent:
        for name in NAMES:
            store(agent, SOME, name)
    refusal = refusal_of(*new, *files)
    assert "4 persistent or held blocks" in refusal
    assert "max_age_s for 'short'" in refusal
    (tmp_path / "files/disk-0" / CONSENT).touch()
    with running(*new, *files) as agent:
        assert blocks_in(agent) == 2 * len(SOME)
        assert [found(agent, SOME, name) for name in NAMES] == [[], SOME, SOME]


@pytest.mark.slow
def test_a_held_conversation_ends_with_its_tokens_and_frees_its_room(tmp_path):
    def story(age_s):
        with (
            running(*tenants(age_s), *disks(tmp_path / str(age_s))) as agent,
            host(agent, "long") as lasting,
            host(agent, "short") as dpu,
        ):
            said = say(kept := lasting.conversation("c"), 0, 21) + say(kept, 1, 40)
            kept.hold(600)
            with one_period(age_s):
                tokens = say(chat := dpu.conversation("c"), 0, 40)
                chat.hold(600)
                assert heard(chat) == tokens
                (shown,) = ConversationClient(agent.control, tenant="short").find().conversations
                end_ms = 1000 * age_s * (period_now(age_s) + 1)
                assert {shown.expires_ms, *shown.leases.values()} == {end_ms}
            got = dpu.conversation("c").read()
            assert (len(got.tokens), got.is_whole) == (0, True)
            listed = ConversationClient(agent.control).find
            wait_until(lambda: [each.namespace for each in listed().conversations] == ["long"])
            assert heard(kept) == said
            kept.drop()
            wait_until(lambda: not blocks_in(agent))

    with_enough_time(story)


@pytest.mark.slow
def test_replicas_and_fetched_copies_end_with_the_original(tmp_path):
    keys, blocks = keys_of(SOME), [bytes(BLOCK_BYTES)] * len(SOME)

    def count_found(dpu):
        buffers = [bytearray(BLOCK_BYTES) for _ in keys]
        return int(dpu.retrieve(keys, buffers).ok.sum() + dpu.exist(keys).sum())

    def story(age_s):
        options = shared(copies=2), "--set=cluster.network=local", *tenants(age_s)
        with cluster_of(0, *options) as cluster, ExitStack() as stack:
            nodes = cluster.add_together([files_in(tmp_path / f"{n}-{age_s}") for n in "abc"])
            cluster.settle()
            dpus = [stack.enter_context(host(node, "short")) for node in nodes]
            with one_period(age_s):
                assert dpus[0].store(keys, blocks, persistent=True).ok.all()
                period = period_now(age_s)
                wait_until(
                    lambda: (
                        min(map(count_found, dpus)) == 2 * len(keys) or period_now(age_s) > period
                    )
                )
            assert [*map(count_found, dpus)] == [0] * 3
            wait_until(lambda: not any(map(blocks_in, nodes)))

    with_enough_time(story)


@pytest.mark.slow
def test_an_engine_cannot_save_its_blocks_into_the_next_period():
    keys, blocks = keys_of(SOME), np.ones((len(SOME), 8), np.uint8)

    def story(age_s):
        with running(*tenants(age_s)) as agent, ExitStack() as stack:
            with one_period(age_s):
                links = [
                    AgentLink(agent.control, Namespace(name=name), deadline_ms=60_000)
                    for name in NAMES[:2]
                ]
                short, long = (stack.enter_context(closing(link)) for link in links)
                former, lasting = short.generation, long.generation
                assert short.store(keys, blocks, generation=former).all()

            def is_renewed():
                short.store(keys, blocks, generation=former)
                assert not short.check(keys).any()
                return short.generation > former and short.is_up

            wait_until(is_renewed)
            wait_until(is_renewed)
            assert (long.generation, long.figures.connects) == (lasting, 1)
            wait_until(
                lambda: (
                    short.store(keys, blocks, generation=short.generation).all()
                    and short.check(keys).all()
                )
            )

    with_enough_time(story)
