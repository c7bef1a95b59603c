"""Persistent STOREs and commits of hosts that write the same keys, at real agents."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from threading import Barrier

import numpy as np
import pytest

from host_driver import KeyStatus, errors
from host_driver.conversations.calls import ConversationCalls
from kvlane.control.conversations import ListedBlock
from tests.support.agent_process import AgentProcess
from tests.support.cluster.clusters import cluster_of, files_in, restart, shared
from tests.support.conversations.chats import (
    BLOCK_BYTES,
    chain,
    command,
    figure,
    heard,
    host,
    rows_for,
    say,
    tokens_of,
)
from tests.support.networks.slow_writer import SlowWriter
from tests.support.offload.pipelines import AES, KeyPlace

TRANSPORTS = "--set=device.transports=[tcp,udp,shm]"
SEALED = f"zstd,{AES}"
SLOW = pytest.mark.slow
ENDS = pytest.mark.parametrize("fails", [False, True], ids=["ends", "dies"])


def slow_writer(agent, name="chat", **config):
    return SlowWriter(agent, partial(host, name=name, transports="tcp", **config))


def begin_store(slow, tokens, **options):
    """Stall in the first of these tokens' blocks; return the keys, the blocks and the call."""
    keys = chain(slow.dpu, tokens)
    blocks = rows_for(tokens[: 16 * len(keys)]).reshape(-1, BLOCK_BYTES)
    return keys, blocks, slow.begin(partial(slow.dpu.store, keys, blocks, **options), blocks[0])


def blocks_at(dpu, keys):
    into = np.zeros((len(keys), BLOCK_BYTES), np.uint8)
    assert dpu.retrieve(keys, into).ok.all()
    return into.tobytes()


@pytest.fixture(scope="module")
def agent(tmp_path_factory):
    folder = tmp_path_factory.mktemp("agent")
    options = "--capacity=4MiB", "--block-bytes=16384", TRANSPORTS, *KeyPlace(folder).agent_options
    with AgentProcess(*options, *files_in(folder / "files")) as running:
        yield running


@pytest.fixture
def name(request):
    """A namespace of the test's own."""
    return request.node.name


@ENDS
@pytest.mark.parametrize(
    ("transport", "pipeline"),
    [
        ("shm", ""),
        pytest.param("tcp", "", marks=SLOW),
        pytest.param("tcp", SEALED, marks=SLOW),
        pytest.param("udp", AES, marks=SLOW),
    ],
)
def test_a_persistent_store_outlasts_the_first_writer(agent, name, transport, pipeline, fails):
    with (
        slow_writer(agent, name, pipeline=pipeline) as slow,
        host(agent, name, transports=transport, pipeline=pipeline) as dpu,
    ):
        keys, blocks, first = begin_store(slow, tokens_of(0, 64), persistent=True)
        keys, blocks = chain(dpu, said := tokens_of(0, 96)), rows_for(said).reshape(6, -1)
        stored = slow.race(partial(dpu.store, keys, blocks, persistent=True), fails=fails)
        wanted = [KeyStatus.OK if fails else KeyStatus.EXISTS] * 4 + [KeyStatus.OK] * 2
        assert stored.statuses.tolist() == wanted
        assert fails or first.result().ok.all()
        assert blocks_at(dpu, keys) == blocks.tobytes()


@ENDS
@pytest.mark.parametrize(
    ("begun", "count", "options"),
    [
        pytest.param(0, 64, {}, id="commit"),
        pytest.param(0, 300, {}, id="append", marks=SLOW),
        pytest.param(5, 64, {}, id="join", marks=SLOW),
        pytest.param(5, 300, {}, id="join in an append", marks=SLOW),
        pytest.param(5, 64, {"pipeline": SEALED}, id="encrypted", marks=SLOW),
    ],
)
@pytest.mark.parametrize("is_held", [False, pytest.param(True, marks=SLOW)])
def test_a_commit_has_its_rows_whatever_becomes_of_the_first_writer(
    agent, name, begun, count, options, is_held, fails
):
    with slow_writer(agent, name, **options) as slow, host(agent, name, **options) as dpu:
        chat, tokens = dpu.conversation("a"), tokens_of(0, count)
        chat.hold(600 * is_held)
        chat.append(tokens[:begun], rows_for(tokens[:begun]))
        chat.commit()
        begin_store(slow, tokens[:16] if begun else tokens)

        def talk():
            chat.append(tokens[begun:], rows_for(tokens[begun:]))
            return chat.commit()

        assert slow.race(talk, fails=fails) == 2
        assert heard(chat) == tokens.tolist()
        chat.drop()


@SLOW
@ENDS
@pytest.mark.parametrize(("begun", "count"), [(0, 5), (5, 9), (5, 16), (5, 40)])
def test_two_conversations_with_the_same_unfinished_block_are_both_whole(
    agent, name, begun, count, fails
):
    with slow_writer(agent, name) as slow, host(agent, name) as dpu:
        first, second = slow.dpu.conversation("a"), dpu.conversation("b")
        rows = rows_for(tokens := tokens_of(0, count))
        for chat in (first, second):
            chat.append(tokens[:begun], rows[:begun])
            chat.commit()
            chat.append(tokens[begun:], rows[begun:])
        committing = slow.begin(first.commit, rows[begun])
        slow.race(second.commit, fails=fails)
        assert heard(second) == tokens.tolist()
        assert fails or (committing.result() == 2 and heard(first) == tokens.tolist())


@SLOW
@pytest.mark.parametrize("count", [64, 300], ids=["commit", "append"])
def test_a_writer_that_stalls_for_good_fails_the_call_which_can_be_repeated(agent, name, count):
    with slow_writer(agent, name) as slow, host(agent, name, operation_timeout_ms=2000) as dpu:
        chat = dpu.conversation("a")
        begin_store(slow, tokens := tokens_of(0, count))
        with pytest.raises(errors.ConversationUnavailableError, match="another host has begun"):
            say(chat, 0, count)
        assert chat.versions() == {}
        slow.race(chat.commit if chat.length else partial(say, chat, 0, count), fails=True)
        assert heard(chat) == tokens.tolist()


@SLOW
@ENDS
def test_an_engines_commit_waits_for_the_first_writer_and_fails_with_it(agent, name, fails):
    with slow_writer(agent, name) as slow, host(agent, name) as dpu:
        keys, blocks, _ = begin_store(slow, tokens_of(0, 64))
        assert dpu.store(keys, blocks).ok.all()
        calls = ConversationCalls(dpu.conversation("a")._calls.switch, dpu.root_key, "a")
        listed = [ListedBlock(bytes(key), 16 * at, 16, BLOCK_BYTES) for at, key in enumerate(keys)]
        if fails:
            with pytest.raises(errors.ConversationUnavailableError, match="another host has begun"):
                slow.race(partial(calls.overwrite, listed), fails=True)
            assert not calls.read().conversation.versions
        else:
            assert slow.race(partial(calls.overwrite, listed), fails=False) == 1
            assert blocks_at(dpu, keys) == blocks.tobytes()


def begin_engine(slow, dpu, stalled=slice(None)):
    """Store four blocks, some after a stalled writer; return their list and a further STORE."""
    keys, blocks = chain(dpu, said := tokens_of(0, 64)), rows_for(said).reshape(4, -1)
    slow.begin(partial(slow.dpu.store, keys[stalled], blocks[stalled]), blocks[stalled][0])
    listed = [ListedBlock(bytes(key), 16 * at, 16, BLOCK_BYTES) for at, key in enumerate(keys)]

    def store():
        assert dpu.store(keys, blocks).ok.all()
        return listed

    return store(), store


@SLOW
@pytest.mark.parametrize("end", ["ends", "dies", "has died"])
@pytest.mark.parametrize("piece_blocks", [4, 1])
def test_an_engine_that_still_has_its_blocks_takes_over_from_the_first_writer(
    agent, name, monkeypatch, piece_blocks, end
):
    monkeypatch.setattr("host_driver.conversations.calls.MAX_WRITTEN_BLOCKS", piece_blocks)
    with slow_writer(agent, name) as slow, host(agent, name) as dpu:
        listed, store = begin_engine(slow, dpu, slice(1, 2))
        commit = partial(dpu.conversation("a")._calls.overwrite, listed, store_again=store)
        if end == "has died":
            slow.die()
        assert (commit() if end == "has died" else slow.race(commit, fails=end == "dies")) == 1
        keys = [block.key for block in listed]
        assert blocks_at(dpu, keys) == rows_for(tokens_of(0, 64)).tobytes()


@SLOW
@pytest.mark.parametrize("end", ["dies", "has died"])
def test_an_engines_hold_reports_a_dead_writers_block_and_protects_the_rest(agent, name, end):
    with slow_writer(agent, name) as slow, host(agent, name) as dpu:
        listed, _ = begin_engine(slow, dpu, slice(1, 2))
        calls, before = dpu.conversation("a")._calls, figure(agent, "held_bytes")
        commit = partial(calls.overwrite_and_hold, listed, 600, "job")
        if end == "has died":
            slow.die()
        with pytest.raises(errors.ConversationUnavailableError, match="lacks 1 of its blocks"):
            commit() if end == "has died" else slow.race(commit, fails=True)
        assert [each.number for each in calls.read().conversation.versions] == [1]
        assert figure(agent, "held_bytes") == before + 4 * BLOCK_BYTES
        calls.change(drop=True)


@pytest.mark.parametrize("has_files", [True, pytest.param(False, marks=SLOW)])
def test_a_hold_after_a_loss_says_so_and_protects_the_rest(agent, has_files):
    with ExitStack() as stack:
        agent = agent if has_files else stack.enter_context(AgentProcess("--capacity=4MiB"))
        dpu, before = stack.enter_context(host(agent, "lossy")), figure(agent, "held_bytes")
        said = say(chat := dpu.conversation("cut"), 0, 64)
        dpu.delete(chain(dpu, said)[2:3])
        for _ in range(2):
            with pytest.raises(errors.ConversationUnavailableError, match="lacks 1 of its blocks"):
                chat.hold(600)
        assert "lacks 1 of its blocks" in command(agent, "hold", "cut", "--ttl-s=600", exit_code=2)
        assert figure(agent, "held_bytes") == before + 4 * BLOCK_BYTES
        lost = chat.read().lost_tokens
        chat.append(lost, rows_for(lost))
        chat.commit()
        chat.hold(600)
        assert heard(chat) == said
        chat.drop()


@SLOW
@ENDS
@pytest.mark.parametrize("pipeline", ["", AES])
@pytest.mark.parametrize(("copies", "slow_at"), [(1, 0), (2, 0), (2, 1)])
def test_a_slow_writer_at_any_keeper_fails_no_write(tmp_path, copies, slow_at, pipeline, fails):
    options = shared(copies=copies), TRANSPORTS, *KeyPlace(tmp_path).agent_options
    with cluster_of(0, *options) as cluster:
        agents = [cluster.add(*files_in(tmp_path / str(number))) for number in range(2)]
        cluster.settle()
        with host(agents[0], pipeline=pipeline) as dpu:
            with slow_writer(agents[slow_at], pipeline=pipeline) as slow:
                keys, blocks, first = begin_store(slow, tokens_of(0, 64), persistent=True)
                stored = slow.race(partial(dpu.store, keys, blocks, persistent=True), fails=fails)
                assert stored.ok.all(), stored
                assert fails or first.result().ok.all(), first.result()
            with slow_writer(agents[slow_at], pipeline=pipeline) as slow:
                begin_store(slow, tokens_of(1, 64))
                said = slow.race(partial(say, dpu.conversation("a"), 1, 64), fails=fails)
        agents[0].kill()
        if copies == 1:
            agents.append(restart(cluster, agents[0], *files_in(tmp_path / "0")))
        cluster.settle()
        with host(agents[-1], pipeline=pipeline) as dpu:
            assert blocks_at(dpu, keys) == blocks.tobytes()
            assert heard(dpu.conversation("a")) == said


@SLOW
@pytest.mark.parametrize("pipeline", ["", AES])
@pytest.mark.parametrize(("members", "copies"), [(1, 1), (2, 1), (2, 2), (3, 2)])
def test_hosts_that_write_the_same_keys_at_once_all_succeed(tmp_path, members, copies, pipeline):
    options = shared(copies=copies), TRANSPORTS, *KeyPlace(tmp_path).agent_options
    with cluster_of(0, *options) as cluster, ExitStack() as stack:
        agents = [cluster.add(*files_in(tmp_path / str(number))) for number in range(members)]
        cluster.settle()
        transports, barrier = ("tcp", "udp", "shm", "tcp"), Barrier(4, timeout=120)
        hosts = [
            stack.enter_context(host(agents[at % members], transports=each, pipeline=pipeline))
            for at, each in enumerate(transports)
        ]

        def write(number, seed):
            dpu, order = hosts[number], np.random.default_rng((number, seed)).choice(8, 10)
            keys = np.array([*map(bytearray, chain(dpu, said := tokens_of(seed, 128)))], np.uint8)
            blocks = rows_for(said).reshape(8, -1)
            barrier.wait()
            stored = dpu.store(keys[order], blocks[order], persistent=True)
            chat = dpu.conversation(f"{number} of {seed}")
            barrier.wait()
            said = say(chat, (seed, 1), 21) + say(chat, (seed, 2), 40)
            assert stored.ok.all(), stored
            assert blocks_at(dpu, keys[order]) == blocks[order].tobytes()
            assert heard(chat) == said

        with ThreadPoolExecutor(len(hosts)) as threads:
            for seed in range(15):
                list(threads.map(partial(write, seed=seed), range(len(hosts))))


@SLOW
def test_a_writer_that_stalls_for_good_holds_up_no_node_beyond_its_patience(tmp_path):
    with cluster_of(0, shared(copies=2), TRANSPORTS) as cluster, ExitStack() as stack:
        agents = [cluster.add(*files_in(tmp_path / str(number))) for number in range(2)]
        cluster.settle()
        near, far = (stack.enter_context(host(each)) for each in agents)
        chat, rows = near.conversation("a"), rows_for(tokens := tokens_of(0, 16))
        chat.append(tokens[:5], rows[:5])
        chat.commit()
        chat.append(tokens[5:], rows[5:])
        # TCP gives a silent host up only some seconds after the end of that patience.
        keys, blocks, _ = begin_store(stack.enter_context(slow_writer(agents[0])), tokens)
        with ThreadPoolExecutor() as threads:
            joining = threads.submit(chat.commit)
            stores = [threads.submit(e.store, keys, blocks, persistent=True) for e in (near, far)]
        assert "another host has begun" in str(joining.exception())
        statuses = [each.result().statuses[0] for each in stores]
        assert statuses == [KeyStatus.ABORTED, KeyStatus.NOT_PERSISTENT]


@pytest.mark.parametrize("first_pipeline", ["", pytest.param(AES, marks=SLOW)])
@pytest.mark.parametrize("pipeline", ["", AES, pytest.param("zstd", marks=SLOW)])
@pytest.mark.parametrize(
    ("begun", "count", "clashing"),
    [
        pytest.param(0, 64, 0, id="commit"),
        pytest.param(0, 64, 3, id="end of a commit", marks=SLOW),
        pytest.param(0, 300, 3, id="append", marks=SLOW),
        pytest.param(5, 64, 0, id="join", marks=SLOW),
    ],
)
def test_rows_are_refused_where_a_block_of_another_length_has_their_key(
    agent, name, first_pipeline, pipeline, begun, count, clashing
):
    with (
        host(agent, name, pipeline=first_pipeline) as first,
        host(agent, name, pipeline=pipeline) as dpu,
    ):
        chat, rows = dpu.conversation("a"), rows_for(tokens := tokens_of(0, count))
        chat.append(tokens[:begun], rows[:begun])
        version = chat.commit()

        def talk():
            chat.append(tokens[begun:], rows[begun:])
            chat.commit()

        clashing_keys = chain(first, tokens)[clashing : clashing + 1]
        assert first.store(clashing_keys, [b"first"]).ok.all()
        with pytest.raises(errors.ConfigError, match="another length"):
            talk()
        assert dpu.conversation("a").version == version


@SLOW
@pytest.mark.parametrize("first_pipeline", ["", AES, "zstd"])
@pytest.mark.parametrize("pipeline", ["", AES, "zstd"])
def test_rows_share_a_block_of_their_length_whatever_its_pipeline(
    agent, name, first_pipeline, pipeline
):
    with (
        host(agent, name, pipeline=first_pipeline) as first,
        host(agent, name, pipeline=pipeline) as dpu,
    ):
        tokens = tokens_of(0, 64)
        assert first.store(chain(first, tokens), rows_for(tokens).reshape(4, -1)).ok.all()
        said = say(chat := dpu.conversation("a"), 0, 64)
        assert heard(chat) == said


@SLOW
def test_of_two_nodes_rival_writers_only_the_one_whose_bytes_stay_gets_ok(tmp_path):
    with cluster_of(0, shared(copies=2)) as cluster, ExitStack() as stack:
        agents = cluster.add_together(files_in(tmp_path / each) for each in "ab")
        cluster.settle()
        hosts, barrier = (
            [stack.enter_context(host(each)) for each in agents],
            Barrier(2, timeout=120),
        )

        def write(number, keys):
            barrier.wait()
            blocks = np.full((len(keys), BLOCK_BYTES), number, np.uint8)
            return hosts[number].store(keys, blocks, persistent=True)

        with ThreadPoolExecutor(2) as threads:
            for seed in range(15):
                keys = chain(hosts[0], tokens_of(seed, 128))
                results = list(threads.map(partial(write, keys=keys), range(2)))
                for number, result in enumerate(results):
                    assert result.ok.all(), result
                    for at in np.flatnonzero(result.statuses == KeyStatus.OK):
                        assert {dpu.get(keys[at])[0] for dpu in hosts} == {number}


@SLOW
def test_rival_writers_at_three_nodes_leave_one_whole_block_that_outlasts_a_node(tmp_path):
    """Several may get OK, as a key names its content. No node mixes their bytes, or lacks them."""
    with cluster_of(0, shared(copies=2)) as cluster:
        agents = cluster.add_together(files_in(tmp_path / each) for each in "abc")
        cluster.settle()
        barrier, written = Barrier(3, timeout=120), []
        rivals = {bytes([number]) * BLOCK_BYTES for number in range(3)}

        def write(number, keys):
            barrier.wait()
            blocks = np.full((len(keys), BLOCK_BYTES), number, np.uint8)
            return hosts[number].store(keys, blocks, persistent=True)

        with ExitStack() as stack, ThreadPoolExecutor(3) as threads:
            hosts = [stack.enter_context(host(each)) for each in agents]
            for seed in range(8):
                written += (keys := chain(hosts[0], tokens_of(seed, 128)))
                for result in threads.map(partial(write, keys=keys), range(3)):
                    assert result.ok.all(), result
            assert {dpu.get(key) for dpu in hosts for key in written} <= rivals
        agents[0].kill()
        cluster.settle()
        for survivor in agents[1:]:
            with host(survivor) as dpu:
                assert {dpu.get(key) for key in written} <= rivals
