"""Conversations on one real agent in memory: increments, versions, forks, windows and expiry."""

import itertools
from concurrent.futures import ThreadPoolExecutor
from http.client import HTTPConnection
from unittest import mock

import numpy as np
import pytest
from click.testing import CliRunner

import host_driver
from host_driver import ConversationClient, Namespace, errors
from host_driver.connection.session import Session
from kvlane import limits
from kvlane_tools.command_line.main import main
from tests.support.agent_process import AgentProcess
from tests.support.conversations.chats import (
    BLOCK_BYTES,
    ROW_BYTES,
    chain,
    command,
    figure,
    heard,
    host,
    lose_answer,
    rows_for,
    say,
    stats,
    tokens_of,
)
from tests.support.waiting import wait_until

_numbers = itertools.count()


@pytest.fixture(scope="module")
def agent():
    options = "--capacity=64MiB", "--set=conversations.versions=4", "--metrics=127.0.0.1:0"
    with AgentProcess(*options) as started:
        yield started
        code, _, log = started.end()
    assert (code, "Traceback" in log) == (0, False), log


@pytest.fixture
def tenant():
    return f"team-{next(_numbers)}"


@pytest.fixture
def dpu(agent, tenant):
    with host(agent, f"{tenant}/vllm Qwen/Qwen3-8B rank 0") as connection:
        yield connection


def sent_bytes(agent):
    return stats(agent).traffic.stored_bytes


def test_a_turn_is_one_short_store_and_one_control_call(agent, tenant):
    with (
        host(agent, tenant, verify_checksums=False) as dpu,
        mock.patch.object(Session, "run", autospec=True, side_effect=Session.run) as general,
        mock.patch.object(
            Session, "converse", autospec=True, side_effect=Session.converse
        ) as calls,
    ):
        chat, counts = dpu.conversation("a"), (64, 5, 3, 40)
        calls.reset_mock()
        said = [token for turn, count in enumerate(counts) for token in say(chat, turn, count)]
        assert (general.call_count, calls.call_count) == (0, len(counts))
        assert heard(dpu.conversation("a")) == said


@pytest.mark.slow
@pytest.mark.parametrize(("block_tokens", "increment"), [(16, 256), (1, 3), (64, 10), (256, 256)])
def test_turns_of_any_length_send_each_row_once(agent, tenant, block_tokens, increment):
    with host(agent, tenant, block_tokens=block_tokens) as dpu:
        chat, said = dpu.conversation("a", increment_tokens=increment), []
        before, rng = sent_bytes(agent), np.random.default_rng(block_tokens)
        for turn, count in enumerate(rng.choice([1, 1, 2, 7, 15, 16, 17, 100, 300, 700], 60)):
            said += say(chat, turn, count, commits=rng.random() < 0.5)
            if rng.random() < 0.1:
                chat.commit()
                chat = dpu.conversation("a", increment_tokens=increment)
            assert chat.length == len(said)
        chat.commit()
        assert sent_bytes(agent) - before == len(said) * ROW_BYTES
        assert heard(dpu.conversation("a")) == said
        keys = host_driver.block_chain(dpu.root_key, said, block_tokens)
        blocks = np.zeros((len(keys), block_tokens * ROW_BYTES), np.uint8)
        assert dpu.retrieve(keys, blocks).ok.all()
        assert blocks.tobytes() == rows_for(said[: len(keys) * block_tokens]).tobytes()


def test_appends_go_out_every_256_tokens_and_show_only_at_the_commit(dpu):
    chat = dpu.conversation("a")
    said = say(chat, 0, 5)
    said += say(chat, 1, 255, commits=False)
    assert dpu.match(chain(dpu, said)) == 0
    said += say(chat, 2, 1, commits=False)
    assert dpu.match(chain(dpu, said)) == 16
    assert heard(dpu.conversation("a")) == heard(chat) == said[:5]
    assert (chat.commit(), chat.commit(), heard(chat)) == (2, 2, said)


def test_a_caller_may_reuse_its_buffers_and_pass_any_form_of_rows(dpu):
    chat, tokens = dpu.conversation("a"), tokens_of(0, 12)
    rows = rows_for(tokens)
    chat.append(tokens[:3].tolist(), buffer := rows[:3].copy())
    buffer[:] = 0
    chat.append(tokens[3:6], [row.tobytes() for row in rows[3:6]])
    chat.append(tokens[6:9], rows[6:9].tobytes())
    chat.append([], [])
    chat.append(tokens[9:], rows[9:].view(np.float16).reshape(3, 2, -1))
    chat.commit()
    into = dpu.alloc(1 << 16)
    read = chat.read(into=into)
    assert read.rows.tobytes() == rows.tobytes()
    assert np.shares_memory(read.rows, into)


@pytest.mark.slow
def test_an_append_of_more_blocks_than_one_call_lists_arrives_whole(agent, tenant):
    with host(agent, tenant, block_tokens=1) as dpu:
        said = say(chat := dpu.conversation("a"), 0, limits.MAX_WRITTEN_BLOCKS + 5)
        assert heard(chat) == said
        chat.drop()


def test_equal_prefixes_are_stored_once_and_outlast_the_first_drop(agent, dpu):
    first, second = dpu.conversation("a"), dpu.conversation("b")
    said, before = say(first, 0, 320), sent_bytes(agent)
    say(second, 0, 320, commits=False)
    assert sent_bytes(agent) == before
    first.drop()  # the second has not committed yet
    second.commit()
    assert heard(second) == said
    second.drop()
    assert not dpu.exist(chain(dpu, said)).any()


def test_a_drop_frees_uncommitted_blocks_and_their_writer_is_told(dpu):
    said = say(chat := dpu.conversation("a"), 0, 320, commits=False)
    dpu.conversation("a").drop()
    assert not dpu.exist(chain(dpu, said)).any()
    with pytest.raises(errors.StaleVersionError, match="lost the uncommitted"):
        chat.commit()
    assert say(chat, 1, 3) == heard(chat)


def test_a_stale_writer_changes_nothing_until_it_has_read(dpu):
    first = dpu.conversation("a")
    said, second = say(first, 0, 21), dpu.conversation("a")
    said += say(first, 1, 30)
    for count in (300, 2):
        with pytest.raises(errors.StaleVersionError, match="committed version 2"):
            say(second, 2, count)
    with pytest.raises(errors.StaleVersionError):
        second.revert(1)
    assert heard(second) == said
    assert said + say(second, 3, 9) == heard(first)


def test_a_writer_from_before_a_drop_is_stale_at_the_same_version_number(dpu):
    say(old := dpu.conversation("a"), 0, 20)
    (new := dpu.conversation("a")).drop()
    said = say(new, 1, 20)
    with pytest.raises(errors.StaleVersionError):
        say(old, 2, 1)
    assert heard(new) == said


def test_racing_writers_each_commit_on_the_version_that_they_read(dpu):
    def write(writer):
        chat = dpu.conversation("a")
        for turn in range(8):
            while True:
                try:
                    chat.read()
                    say(chat, (writer, turn), 7)
                    break
                except errors.StaleVersionError:
                    pass

    with ThreadPoolExecutor(3) as threads:
        list(threads.map(write, range(3)))
    wanted = [tokens_of(each, 7) for each in itertools.product(range(3), range(8))]
    assert sorted(heard(dpu.conversation("a"))) == sorted(np.concatenate(wanted).tolist())


def test_a_setting_bounds_the_versions_and_a_revert_goes_back(dpu):
    chat = dpu.conversation("a")
    said = list(itertools.accumulate(say(chat, turn, 10) for turn in range(6)))
    assert chat.versions() == {3: 30, 4: 40, 5: 50, 6: 60}
    with pytest.raises(errors.ConversationNotFoundError, match="versions 3 to 6"):
        chat.read(2)
    assert (heard(chat, 3), chat.length) == (said[2], 60)
    assert chat.revert(3) == 7
    assert said[2] + say(chat, 9, 10) == heard(chat)
    assert heard(chat, 6) == said[5]


@pytest.mark.slow
@pytest.mark.parametrize("length", [0, 3, 16, 20, 32, 35, 37, 39, 40])
def test_a_rewind_goes_on_from_any_token(dpu, length):
    chat = dpu.conversation("a")
    said = say(chat, 0, 37) + say(chat, 1, 3)
    chat.rewind(length)
    chat.commit()
    assert heard(dpu.conversation("a")) == said[:length]
    assert said[:length] + say(chat, 2, 30) == heard(chat)
    assert heard(chat, 2) == said


def test_a_fork_copies_no_block_and_outlives_its_source(agent, dpu):
    chat = dpu.conversation("a")
    start, more = say(chat, 0, 100), say(chat, 1, 50)
    stored = stats(agent).store.stored
    newest, older = chat.fork("a/retry"), chat.fork("a/older", 1)
    assert stats(agent).store.stored == stored
    with pytest.raises(errors.ConversationExistsError):
        chat.fork("a/retry")
    chat.drop()
    assert start + more + say(newest, 2, 30) == heard(newest)
    assert start + say(older, 3, 30) == heard(older)
    with pytest.raises(errors.ConversationNotFoundError):
        chat.fork("b")


def test_a_read_returns_the_prefix_that_is_left_and_the_writer_goes_on_there(dpu):
    said = say(chat := dpu.conversation("a"), 0, 100)
    dpu.delete(chain(dpu, said)[3:4])
    read = chat.read()
    assert (read.is_whole, read.tokens.tolist(), chat.length) == (False, said[:48], 48)
    assert "lost" in repr(read)
    chat.append(read.lost_tokens, rows_for(read.lost_tokens))
    chat.commit()
    assert chat.read().is_whole
    assert heard(chat) == said


@pytest.mark.slow
def test_a_window_drops_the_middle_but_not_the_blocks_of_another_conversation(dpu):
    shared = say(other := dpu.conversation("other"), 0, 64)
    chat = dpu.conversation("a", window_tokens=32, drop_middle=True)
    said = say(chat, 0, 64)
    for turn in range(1, 9):
        said += say(chat := dpu.conversation("a"), turn, 37)
    read = chat.read()
    assert (read.is_whole, read.dropped) == (True, range(16, 320))
    assert heard(chat) == said[:16] + said[320:]
    wait_until(lambda: not dpu.exist(chain(dpu, said)[4:13]).any())
    assert heard(other) == shared
    with pytest.raises(errors.ConfigError, match="dropped"):
        chat.rewind(100)


@pytest.mark.slow
def test_idle_time_and_age_expire_a_conversation_unless_it_is_held(agent, dpu, tenant):
    options = {"idle": {"idle_s": 1}, "aged": {"max_age_s": 1}, "held": {"idle_s": 1}, "kept": {}}
    chats = {name: dpu.conversation(name, **its) for name, its in options.items()}
    chats["held"].hold(600)
    said = {name: say(chat, seed, 40) for seed, (name, chat) in enumerate(chats.items())}

    def left():
        chats["aged"].read()
        found = ConversationClient(agent.control, tenant=tenant).find().conversations
        return [each.name for each in found]

    wait_until(lambda: left() == ["held", "kept"])
    chats["held"].hold(0.05)
    wait_until(lambda: left() == ["kept"])
    wait_until(lambda: not any(dpu.exist(chain(dpu, said[n])).any() for n in list(said)[:3]))
    assert heard(chats["kept"]) == said["kept"]


def test_a_name_belongs_to_its_namespace_and_salt(agent, dpu, tenant):
    say(dpu.conversation("mine"), 0, 20)
    with (
        host(agent, f"{tenant}x") as stranger,
        host(agent, dpu.stats().namespaces[-2].namespace.name, salt=b"s") as salted,
    ):
        assert heard(stranger.conversation("mine")) == heard(salted.conversation("mine")) == []
        say(stranger.conversation("mine"), 1, 20)
        assert "name the tenant" in command(agent, "drop", "mine", exit_code=2)
        assert len(command(agent, "drop", "mine", f"--tenant={tenant}", "--json")) == 1
        assert len(heard(stranger.conversation("mine"))) == 20


def test_the_command_lists_shows_holds_prefetches_forks_and_drops(agent, dpu, tenant):
    name, own = "[red]it's 100% `é` --", f"--tenant={tenant}"
    said = say(dpu.conversation(name), 0, 40)
    assert name in command(agent, "list", own)
    (held,) = command(agent, "hold", name, own, "--ttl-s=600", "--json")
    assert held["held_until_ms"] == held["used_ms"] + 600_000
    command(agent, "prefetch", name, own)
    command(agent, "fork", name, "copy", own)
    (shown,) = command(agent, "show", "copy", own, "--json")
    assert (shown["tokens"], shown["bytes"], shown["blocks_by_tier"]) == (40, 40 * ROW_BYTES, [3])
    assert "version 1" in command(agent, "show", name, own)
    assert " in memory" in command(agent, "show", name, own)
    assert command(agent, "drop", name, own).startswith("dropped")
    assert "does not exist" in command(agent, "show", name, own, exit_code=2)
    assert heard(dpu.conversation("copy")) == said


@pytest.mark.slow
def test_a_list_goes_over_pages(agent, dpu, tenant):
    say(chat := dpu.conversation("a"), 0, 1)
    for number in range(limits.CONVERSATIONS_PER_PAGE + 3):
        chat.fork(str(number))
    found = ConversationClient(agent.control, tenant=tenant).find().conversations
    assert len({each.name for each in found}) == len(found) == limits.CONVERSATIONS_PER_PAGE + 4


def test_metrics_and_status_count_conversations(agent, dpu):
    say(chat := dpu.conversation("a"), 0, 16)
    chat.hold(600)
    (scrape := HTTPConnection(agent.metrics)).request("GET", "/metrics")
    page = scrape.getresponse().read().decode()
    scrape.close()
    assert figure(agent, "held_bytes") >= BLOCK_BYTES
    assert f"kvlane_conversation_commits_total {figure(agent, 'commits_total')}.0" in page
    assert 'kvlane_tenant_held_bytes{tenant="other"}' in page
    assert " held with " in CliRunner().invoke(main, ["status", agent.control]).output


@pytest.mark.slow
@pytest.mark.parametrize(
    "call",
    [
        lambda dpu, _: dpu.conversation(""),
        lambda dpu, _: dpu.conversation("x" * 257),
        lambda dpu, _: dpu.conversation("a\x1b[2J"),
        lambda dpu, _: dpu.conversation(b"a"),
        lambda dpu, _: dpu.conversation("a", window=5),
        lambda dpu, _: dpu.conversation("a", window_tokens=5),
        lambda dpu, _: dpu.conversation("a", drop_middle=True),
        lambda dpu, _: dpu.conversation("a", idle_s=-1),
        lambda dpu, _: dpu.conversation("a", increment_tokens=0),
        lambda _, chat: chat.append([1, 2], rows_for([1])),
        lambda _, chat: chat.append([1], rows_for([1], 64)),
        lambda _, chat: chat.append([-1], rows_for([1])),
        lambda _, chat: chat.append([1], b""),
        lambda _, chat: chat.append([1], None),
        lambda _, chat: chat.read(0),
        lambda _, chat: chat.read(into=bytearray(5)),
        lambda _, chat: chat.rewind(21),
        lambda _, chat: chat.fork(""),
        lambda _, chat: chat.hold(float("nan")),
        lambda _, chat: chat.hold(-1),
        lambda _, chat: chat.hold("5"),
    ],
)
def test_bad_input_is_refused_and_changes_nothing(dpu, call):
    said = say(chat := dpu.conversation("a"), 0, 20)
    with pytest.raises(errors.ConfigError):
        call(dpu, chat)
    assert (chat.commit(), heard(chat)) == (1, said)


def test_a_namespace_with_a_block_size_takes_unfinished_blocks(agent, tenant):
    namespace = Namespace(name=tenant, block_tokens=16, block_bytes=BLOCK_BYTES)
    with host_driver.connect_sync(agent.control, namespace=namespace) as dpu:
        chat = dpu.conversation("a")
        with pytest.raises(errors.ConfigError, match="have 512"):
            chat.append([1], rows_for([1], 64))
        assert say(chat, 0, 5) + say(chat, 1, 20) == heard(chat)


async def test_awaited_conversations_have_all_calls(agent, tenant):
    public = {name for name in dir(host_driver.SyncConversation) if not name.startswith("_")}
    assert public <= set(dir(host_driver.Conversation))
    async with await host_driver.connect(agent.control, namespace=Namespace(name=tenant)) as dpu:
        chat = await dpu.conversation("a")
        await chat.append(tokens := tokens_of(0, 40), rows_for(tokens))
        assert await chat.commit() == 1
        await chat.rewind(10)
        assert (await chat.commit(), await chat.revert(1)) == (2, 3)
        other = await chat.fork("b", 2)
        await other.hold(5)
        await other.prefetch()
        assert await chat.versions() == {1: 40, 2: 10, 3: 40}
        await chat.drop()
        assert (await other.read()).rows.tobytes() == rows_for(tokens[:10]).tobytes()


@pytest.mark.slow
def test_a_full_catalogue_gives_up_its_flooder_whose_blocks_alone_outlast_the_last_drop():
    with AgentProcess("--capacity=128MiB", "--set=conversations.catalogue_bytes=1MiB") as agent:
        empty = figure(agent, "catalogue_bytes")
        with host(agent, "quiet") as quiet, host(agent, "loud", block_tokens=1) as loud:
            said = say(chat := quiet.conversation("a"), 0, 40)
            for number in range(40):
                wait_until(lambda: figure(agent, "catalogue_bytes") < 900_000)
                say(loud.conversation(str(number)), number, 500)
            assert figure(agent, "displaced_total") > 10
            assert heard(chat) == said
            chat.drop()
            for number in range(40):
                loud.conversation(str(number)).drop()
        left = stats(agent)
        as_cache = 500 * left.conversations["displaced_total"]
        assert (left.store.blocks, left.conversations["listed_blocks"]) == (as_cache, 0)
        assert (left.conversations["kept"], left.conversations["catalogue_bytes"]) == (0, empty)


@pytest.mark.parametrize("length", [0, 16, 21])
def test_a_read_does_not_undo_a_rewind(dpu, length):
    said = say(chat := dpu.conversation("a"), 0, 40)
    chat.rewind(length)
    assert (heard(chat), chat.length) == (said, length)
    assert said[:length] + say(chat, 1, 3) == heard(chat)


def test_the_size_of_rows_stays_once_it_is_committed(dpu):
    said = say(chat := dpu.conversation("a"), 0, 40)
    chat.rewind(0)
    with pytest.raises(errors.ConfigError, match="have 512"):
        chat.append([1], bytes(64))
    chat.commit()
    assert heard(chat, 1) == said


def test_discarded_appends_of_a_held_conversation_stop_counting(agent, dpu):
    def held_blocks():
        return (figure(agent, "held_bytes") - before) // BLOCK_BYTES

    before, chat = figure(agent, "held_bytes"), dpu.conversation("a")
    chat.hold(600)
    say(chat, 0, 16)
    for seed in range(1, 4):
        chat.rewind(16)
        say(chat, seed, 256, commits=False)
        assert held_blocks() == 17
    chat.revert(1)
    assert held_blocks() == 1
    say(chat, 4, 256, commits=False)
    assert held_blocks() == 17
    say(dpu.conversation("a"), 5, 16)
    assert held_blocks() == 2
    chat.drop()
    assert held_blocks() == 0


def test_equal_tokens_with_rows_of_another_length_are_refused(dpu):
    said = say(dpu.conversation("a"), 0, 32)
    (other := dpu.conversation("b")).append(said, rows_for(said, 64))
    with pytest.raises(errors.ConfigError, match="rows of another length"):
        other.commit()
    assert heard(dpu.conversation("a")) == said


def test_a_commit_without_appends_keeps_the_tokens_of_lost_rows(dpu):
    said = say(chat := dpu.conversation("a"), 0, 40)
    dpu.delete(chain(dpu, said)[1:])
    assert (heard(chat), chat.commit()) == (said[:16], 1)
    assert chat.read().lost_tokens.tolist() == said[16:]


def test_a_commit_of_options_keeps_the_tokens_of_lost_rows(dpu):
    said = say(dpu.conversation("a"), 0, 40)
    dpu.delete(chain(dpu, said)[1:])
    chat = dpu.conversation("a", idle_s=600)
    assert (heard(chat), chat.commit()) == (said[:16], 2)
    assert chat.versions() == {1: 40, 2: 40}
    assert said[:16] + say(chat, 1, 5) == heard(chat)


@pytest.mark.slow
@pytest.mark.parametrize("count", [5, 256, 300])
@pytest.mark.parametrize("before", [0, 16, 21])
def test_a_commit_whose_answer_was_lost_counts_once(dpu, before, count):
    said = say(chat := dpu.conversation("a"), 0, before)
    said += say(chat, 1, count, commits=False)
    lose_answer(chat)
    assert chat.commit() == 2
    assert heard(dpu.conversation("a")) == said


@pytest.mark.parametrize("count", [2, 300])
def test_a_commit_that_was_stale_fails_again_until_the_writer_has_read(dpu, count):
    say(first := dpu.conversation("a"), 0, 20)
    second = dpu.conversation("a")
    say(first, 1, 20)
    with pytest.raises(errors.StaleVersionError, match="committed version 2"):
        say(second, 2, count)
    with pytest.raises(errors.StaleVersionError, match="discarded"):
        second.commit()
    assert second.read().version == second.commit() == 2


@pytest.mark.parametrize("version", [None, 1])
def test_a_writer_from_before_a_drop_cannot_fork_the_new_conversation(dpu, version):
    say(old := dpu.conversation("a"), 0, 20)
    (new := dpu.conversation("a")).drop()
    said = say(new, 1, 20)
    with pytest.raises(errors.StaleVersionError, match="begun anew"):
        old.fork("b", version)
    assert heard(old) == heard(old.fork("b", version)) == said


def rewind_and_append(chat, _other):
    chat.rewind(16)
    say(chat, 3, 16)


def lose_to_another_writer(chat, other):
    say(other, 3, 16)
    with pytest.raises(errors.StaleVersionError):
        chat.commit()


@pytest.mark.slow
@pytest.mark.parametrize("discard", [rewind_and_append, lose_to_another_writer])
def test_a_drop_frees_the_blocks_of_discarded_appends(dpu, discard):
    said = say(chat := dpu.conversation("a"), 0, 16)
    keys = chain(dpu, said + say(chat, 1, 512, commits=False))
    discard(chat, dpu.conversation("a"))
    assert dpu.exist(keys).all()
    chat.drop()
    assert not dpu.exist(keys).any()
