"""A tenant's ``max_age_s`` ends its conversations, and no hold that cannot last is granted."""

import pytest

from dpu_agent.base.environment import THIS_MACHINE
from host_driver import ConversationClient
from host_driver.conversations.calls import ConversationCalls
from kvlane.control.conversations import ListedBlock
from kvlane.errors import ConfigError, StaleVersionError
from tests.support.agent.set_clock import SetClock
from tests.support.backup.backups import disks, running, target_in
from tests.support.conversations.chats import (
    BLOCK_BYTES,
    BLOCK_TOKENS,
    chain,
    figure,
    heard,
    host,
    say,
    tokens_of,
)
from tests.support.storage import period_files
from tests.support.storage.quota_files import files_at
from tests.support.waiting import wait_until

DAY_S = 86_400


def now_s():
    return THIS_MACHINE.wall_ms() / 1000


def limit(max_age_s):
    return f"--set=tenants.aged={{max_age_s: {max_age_s}}}"


@pytest.fixture(scope="module")
def agent():
    with running(limit(DAY_S)) as started:
        yield started


def test_a_hold_is_granted_only_within_the_age(agent):
    with host(agent, "aged") as dpu:
        with pytest.raises(ConfigError, match="cannot last"):
            dpu.conversation("empty").hold(DAY_S + 1)
        before_s, tokens = now_s(), say(chat := dpu.conversation("held"), 0, 40)
        chat.hold(DAY_S - 600)
        with pytest.raises(ConfigError, match=f"max_age_s of {DAY_S} in .* cannot last"):
            chat.hold(DAY_S)
        (shown,) = ConversationClient(agent.control, tenant="aged").find("held").conversations
        assert before_s - 1 < shown.expires_ms / 1000 - DAY_S <= now_s()
        assert 0 < shown.leases[""] < shown.expires_ms
        assert heard(chat) == tokens


@pytest.mark.slow
def test_older_rows_that_a_conversation_shares_bound_its_holds(agent):
    with host(agent, "aged") as dpu:
        say(first := dpu.conversation("first"), 1, 2 * BLOCK_TOKENS)
        until_s = now_s() + 4
        wait_until(lambda: now_s() > until_s)
        say(second := dpu.conversation("second"), 1, 2 * BLOCK_TOKENS)
        keys = chain(dpu, tokens_of(1, BLOCK_TOKENS))
        listed = [ListedBlock(bytes(keys[0]), 0, BLOCK_TOKENS, BLOCK_BYTES)]
        session = ConversationCalls(first._calls.switch, dpu.root_key, "session")
        (third := dpu.conversation("third")).hold(DAY_S - 3)
        for refused in (
            lambda: second.hold(DAY_S - 3),
            lambda: first.fork("fork").hold(DAY_S - 3),
            lambda: session.overwrite_and_hold(listed, DAY_S - 3, "lease"),
            lambda: say(third, 1, 2 * BLOCK_TOKENS),
        ):
            with pytest.raises(ConfigError, match="cannot last"):
                refused()
        third.hold(600)
        assert third.commit() == 1


@pytest.mark.slow
def test_an_expired_conversation_reads_as_lost_and_begins_anew(tmp_path):
    clock, files = SetClock(tmp_path), disks(tmp_path / "files")
    with clock.running(limit(DAY_S), *files) as agent, host(agent, "aged") as dpu:
        listed = ConversationClient(agent.control).find
        tokens = say(chat := dpu.conversation("chat"), 0, 21)
        clock.jump(DAY_S * 6 // 10)
        tokens += say(chat, 1, 40)
        fork = chat.fork("fork")
        assert heard(fork) == tokens
        clock.jump(DAY_S * 6 // 10)
        wait_until(lambda: not listed().conversations)
        say(chat, 2, 5, commits=False)
        with pytest.raises(StaleVersionError, match="max_age_s"):
            chat.commit()
        for got in chat.read(), chat.read(1), fork.read():
            assert (len(got.tokens), len(got.lost_tokens), got.is_whole) == (0, 0, False)
        with pytest.raises(ConfigError, match="have reached"):
            chat.hold(1)
        wait_until(lambda: figure(agent, "listed_blocks") <= 2)
        assert not fork.read().is_whole
        tokens = say(chat, 3, 20)
        assert (heard(chat), chat.read().is_whole) == (tokens, True)
        assert [each.name for each in listed().conversations] == ["chat"]


@pytest.mark.slow
@pytest.mark.parametrize("is_restored", [False, True])
def test_a_conversation_of_release_0_4_0_goes_on_until_its_period_ends(tmp_path, is_restored):
    period_files.unpack(tmp_path)
    options = [*period_files.SETTINGS, *files_at(tmp_path / ("new" if is_restored else "files"))]
    options += [target_in(tmp_path / "target", "restore_from")] * is_restored
    (clock := SetClock(tmp_path)).jump_to(period_files.PERIOD_END_S - DAY_S)
    with clock.running(*options) as agent:
        for namespace in reversed(period_files.NAMESPACES):
            with host(agent, namespace) as dpu:
                tokens = tokens_of(0, period_files.TOKENS).tolist()
                chat = dpu.conversation("chat")
                assert heard(chat) == tokens
                chat.hold(600)
                tokens += say(chat, 1, 30)
                assert heard(dpu.conversation("chat")) == tokens
        with host(agent, period_files.NAMESPACES[0]) as dpu:
            with pytest.raises(ConfigError, match="cannot last"):
                dpu.conversation("chat").hold(2 * DAY_S)
            young = say(dpu.conversation("young"), 2, 20)
            clock.jump(2 * DAY_S)
            assert [heard(dpu.conversation(name)) for name in ("chat", "young")] == [[], young]
