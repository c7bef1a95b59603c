"""Conversations with holds, tiers, restarts, pipelines, keys and permissions."""

import sqlite3
from contextlib import closing

import numpy as np
import pytest

from dpu_agent.conversations.database import FILE
from host_driver import errors
from tests.support.agent_process import AgentProcess
from tests.support.conversations.chats import (
    BLOCK_BYTES,
    chain,
    command,
    figure,
    flood,
    heard,
    host,
    rows_for,
    say,
    stats,
    tokens_of,
)
from tests.support.offload.pipelines import AES, KeyPlace
from tests.support.waiting import wait_until

MIB = 1 << 20
SMALL = "--capacity=1MiB", "--block-bytes=16384"
HBM = "--set=hbm.capacity_bytes=512KiB"


def files(folder, capacity="8MiB"):
    return f"--nvme={folder}", f"--nvme-capacity={capacity}", "--nvme-segment=512KiB"


def tiers_of(agent, name):
    return command(agent, "show", name, "--json")[0]["blocks_by_tier"]


@pytest.mark.slow
@pytest.mark.parametrize("tiers", ["all", "memory", "reuse", "hbm", "files"])
def test_a_held_conversation_loses_no_block_under_a_flood(tmp_path, tiers):
    options = {
        "reuse": ["--policy=reuse"],
        "hbm": [HBM],
        "files": files(tmp_path, "4MiB"),
        "all": [HBM, *files(tmp_path, "4MiB")],
    }.get(tiers, [])
    capacity = (5 if tiers in ("files", "all") else 1) * MIB
    with AgentProcess(*SMALL, *options) as agent, host(agent) as dpu:
        held, plain = dpu.conversation("held"), dpu.conversation("plain")
        said = say(held, 0, 200)
        held.hold(600)
        say(plain, 1, 200)
        flood(dpu, 5 * capacity)
        said += say(held, 2, 300, commits=False)
        flood(dpu, 5 * capacity, seed=98)
        held.commit()
        assert heard(held) == said
        assert tiers == "reuse" or not plain.read().is_whole
        held.hold(0)
        assert figure(agent, "held_bytes") == 0
        flood(dpu, 3 * capacity, seed=97)
        assert tiers == "reuse" or not dpu.exist(chain(dpu, said)).any()


def test_a_hold_beyond_a_limit_is_refused_with_both_figures():
    tenants = "--set=tenants.a={share: 0.25}", "--set=tenants.b={held_bytes: 65536}"
    with AgentProcess(*SMALL, *tenants) as agent:
        for name, most in (("a/x", MIB // 8), ("b/x", 65536), ("c", 3 * MIB // 8)):
            with host(agent, name) as dpu:
                before, chat = figure(agent, "held_bytes"), dpu.conversation("a")
                said = say(chat, 0, 16 * most // BLOCK_BYTES)
                chat.hold(600)
                chat.fork("b").hold(600)  # shared blocks count once
                told = f"hold {most + BLOCK_BYTES} bytes .* limit is {most};"
                with pytest.raises(errors.OverQuotaError, match=told):
                    say(chat, 1, 16)
                say(other := dpu.conversation("c"), 2, 16)
                with pytest.raises(errors.OverQuotaError, match=told):
                    other.hold(600)
                assert (heard(chat), figure(agent, "held_bytes")) == (said, before + most)
                if name == "b/x":
                    chat.drop()
                    dpu.conversation("b").drop()
        assert figure(agent, "refused_holds_total") == 6


@pytest.mark.slow
@pytest.mark.parametrize(
    "pipeline", ["", pytest.param(f"zstd,{AES},crc32c", marks=pytest.mark.hard)]
)
def test_versions_forks_and_holds_survive_a_kill(tmp_path, pipeline):
    options = *SMALL, *files(tmp_path), *KeyPlace(tmp_path).agent_options
    options += ("--set=tenants.chat={stored_bytes: 1GiB}",)
    with AgentProcess(*options) as agent, host(agent, pipeline=pipeline) as dpu:
        chat = dpu.conversation("a")
        first, second = say(chat, 0, 21), say(chat, 1, 300)
        say(chat.fork("b", 1), 2, 5)
        chat.hold(600)
        held_bytes = figure(agent, "held_bytes")
        say(chat, 3, 300, commits=False)
        agent.process.kill()
    with AgentProcess(*options) as agent, host(agent, pipeline=pipeline) as dpu:
        assert figure(agent, "held_bytes") == held_bytes
        other = dpu.conversation("b")
        assert first + tokens_of(2, 5).tolist() + say(other, 4, 20) == heard(other)
        other.drop()
        flood(dpu, 24 * MIB)
        chat = dpu.conversation("a")
        assert (heard(chat, 1), heard(chat)) == (first, first + second)
        chat.drop()
        agent.process.kill()
    with AgentProcess(*options) as agent:
        assert command(agent, "list", "--json") == []


@pytest.mark.slow
def test_a_drop_spares_the_blocks_of_a_persistent_store(tmp_path):
    with AgentProcess(*SMALL, *files(tmp_path)) as agent, host(agent) as dpu:
        assert not (tmp_path / FILE).exists()
        keys = chain(dpu, said := tokens_of(0, 64))
        blocks = rows_for(said).reshape(4, -1)
        assert dpu.store(keys[:1], blocks[:1], persistent=True).ok.all()
        say(chat := dpu.conversation("a"), 0, 64)
        assert dpu.store(keys[2:3], blocks[2:3], persistent=True).ok.all()
        chat.drop()
        assert dpu.exist(keys).tolist() == [True, False, True, False]
        assert (tmp_path / FILE).stat().st_mode & 0o077 == 0


@pytest.mark.slow
@pytest.mark.parametrize("more", [(), (HBM,)])
def test_a_window_demotes_and_compresses_the_middle_and_prefetch_brings_it_back(tmp_path, more):
    with AgentProcess(*SMALL, *more, *files(tmp_path)) as agent, host(agent) as dpu:
        chat = dpu.conversation("a", window_tokens=64, sink_tokens=20)
        said = say(chat, 0, 300) + say(chat, 1, 20)
        wait_until(lambda: tiers_of(agent, "a") == [6, *[0] * len(more), 14])
        counters = stats(agent).device_counters
        assert counters["nvme_stored_bytes"] < 0.6 * counters["nvme_plain_bytes"]
        chat.prefetch()
        assert tiers_of(agent, "a")[0] == 20
        assert heard(chat) == said


@pytest.mark.slow
def test_a_lossy_pipeline_rounds_rows_and_never_tokens():
    with AgentProcess(*SMALL) as agent, host(agent, pipeline="int8") as dpu:
        chat, tokens = dpu.conversation("a"), tokens_of(0, 50)
        rows = np.random.default_rng(0).standard_normal((50, 256)).astype(np.float16)
        for piece in (slice(5), slice(5, 9), slice(9, 50)):
            chat.append(tokens[piece], rows[piece])
            chat.commit()
        read = chat.read()
        assert read.tokens.tolist() == tokens.tolist()
        assert 0 < np.abs(read.rows.view(np.float16) - rows).max() < 0.05
        with pytest.raises(errors.ConfigError, match="float32"):
            chat.append([1], np.zeros((1, 128), np.float32))


def test_tokens_rest_encrypted_and_go_with_their_keys(tmp_path):
    keys = KeyPlace(tmp_path)
    options = *SMALL, *files(tmp_path), *keys.agent_options, f"--set=tenants.a={{pipeline: {AES}}}"

    def rests(tokens):
        wanted = np.array(tokens[:4], "<u4").tobytes()
        return any(wanted in path.read_bytes() for path in tmp_path.iterdir() if path.is_file())

    with AgentProcess(*options) as agent, host(agent, "a/x") as dpu, host(agent, "b") as plain:
        said = say(chat := dpu.conversation("a"), 0, 21) + say(chat, 1, 30)
        readable = say(other := plain.conversation("a"), 2, 21)
        assert (rests(said), rests(readable), heard(chat)) == (False, True, said)
        other.drop()
        assert not rests(readable)
        keys.destroy("a")
        read = chat.read()
        assert (read.is_whole, len(read.tokens), len(read.lost_tokens)) == (False, 0, 0)
        chat = dpu.conversation("a")
        assert say(chat, 0, 21) + say(chat, 1, 30) == heard(chat)


@pytest.mark.slow
@pytest.mark.parametrize("damage", ["foreign", "newer", "cut"])
def test_an_unusable_catalogue_stops_the_start_and_stays(tmp_path, damage):
    with AgentProcess(*SMALL, *files(tmp_path)) as agent:
        with host(agent) as dpu:
            say(dpu.conversation("a"), 0, 20)
        agent.end()
    path = tmp_path / FILE
    if damage == "newer":
        with closing(sqlite3.connect(path)) as db:
            db.execute("PRAGMA user_version = 3")
    else:
        path.write_bytes(path.read_bytes()[:5000] if damage == "cut" else b"no database" * 99)
    before = path.read_bytes()
    with pytest.raises(AssertionError, match=rf"{FILE} is damaged.*remove it") as refusal:
        AgentProcess(*SMALL, *files(tmp_path)).__enter__()
    assert "Traceback" not in str(refusal.value)
    assert path.read_bytes() == before
