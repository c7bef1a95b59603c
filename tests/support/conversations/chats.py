"""Conversations whose rows follow from their tokens, so that every read can be checked."""

import json
from contextlib import closing
from unittest.mock import patch

import numpy as np
import pytest
from click.testing import CliRunner

import host_driver
from host_driver import DriverConfig, Namespace
from host_driver.control import ControlClient
from host_driver.conversations.calls import ConversationCalls
from kvlane.errors import DeadlineError
from kvlane_tools.command_line.main import main

ROW_BYTES, BLOCK_TOKENS = 512, 16
BLOCK_BYTES = ROW_BYTES * BLOCK_TOKENS


def tokens_of(seed, count):
    return np.random.default_rng(seed).integers(1 << 31, size=count, dtype=np.uint32)


def rows_for(tokens, row_bytes=ROW_BYTES):
    """Rows that compress well, and differ for each token."""
    words = np.asarray(tokens, np.uint32)[:, None] ^ np.uint32(0x5A5A5A5A)
    return (words + np.arange(row_bytes // 4, dtype=np.uint32) // 8).view(np.uint8)


def say(chat, seed, count, *, commits=True):
    """Append some tokens, and return them."""
    chat.append(tokens := tokens_of(seed, count), rows_for(tokens))
    if commits:
        chat.commit()
    return tokens.tolist()


def heard(chat, version=None):
    """The tokens that a read returns; their rows must be right."""
    tokens, rows = chat.read(version)
    assert rows.tobytes() == rows_for(tokens).tobytes()
    return tokens.tolist()


def host(agent, name="chat", *, salt=b"", block_tokens=BLOCK_TOKENS, **config):
    namespace = Namespace(name=name, block_tokens=block_tokens, kv_dtype="float16")
    config = DriverConfig(**{"staging_bytes": 1 << 20, "verify_checksums": True, **config})
    return host_driver.connect_sync(agent.control, namespace=namespace, salt=salt, config=config)


def stats(agent):
    with closing(ControlClient(agent.control, 60_000)) as client:
        return client.stats()


def figure(agent, name):
    return stats(agent).conversations[name]


def chain(dpu, tokens):
    return host_driver.block_chain(dpu.root_key, tokens, BLOCK_TOKENS)


def flood(dpu, nbytes, seed=99):
    """Store ordinary blocks, each of which is asked for first, as by an engine."""
    for batch in range(nbytes // (16 * BLOCK_BYTES)):
        keys = chain(dpu, tokens_of((seed, batch), 16 * BLOCK_TOKENS))
        dpu.match(keys)
        dpu.store(keys, np.ones((16, BLOCK_BYTES), np.uint8))


def command(agent, *words, exit_code=0):
    """The output of ``kvlane conversations``; with --json, its conversations."""
    yes = ["--yes"] * (words[0] == "drop")
    result = CliRunner().invoke(main, ["conversations", *words, *yes, f"--target={agent.control}"])
    assert result.exit_code == exit_code, (result.output, result.exception)
    return json.loads(result.stdout)["conversations"] if "--json" in words else result.output


def lose_answer(chat):
    """Commit, and lose the agent's answer on its way to the host."""
    write = ConversationCalls.write

    def unanswered(calls, blocks, **fields):
        answer = write(calls, blocks, **fields)
        if answer.HasField("conversation"):
            raise DeadlineError("the answer is lost")
        return answer

    with patch.object(ConversationCalls, "write", unanswered), pytest.raises(DeadlineError):
        chat.commit()
