"""Agents with backups, their commands, and blocks whose bytes follow from their numbers."""

import hashlib
import json
from contextlib import contextmanager
from pathlib import Path

import numpy as np
import pytest
from click.testing import CliRunner

from kvlane_tools.command_line.main import main
from tests.support.agent_process import AgentProcess
from tests.support.conversations.chats import host

BLOCK_BYTES = 32 << 10


def disks(folder: Path, count=1, parity=0, capacity="64MiB"):
    """The options for files in some directories, which are made if the folder is new."""
    paths = [folder / f"disk-{number}" for number in range(count)]
    for path in () if folder.exists() else paths:
        path.mkdir(parents=True)
    sizes = f"--nvme-capacity={capacity}", f"--set=nvme.parity={parity}"
    return f"--nvme={':'.join(map(str, paths))}", *sizes


def target_in(folder: Path, setting="target"):
    folder.mkdir(exist_ok=True)
    return f"--set=backup.{setting}={folder}"


@contextmanager
def running(*options, memory="8MiB"):
    """An agent that is killed in the end, and must have logged no traceback."""
    with AgentProcess(f"--capacity={memory}", "--block-bytes=256KiB", *options) as agent:
        yield agent
        agent.process.kill()
        log = agent.end()[2]
    assert "Traceback" not in log, log


def refusal_of(*options):
    with pytest.raises(AssertionError, match="did not start") as refusal, running(*options):
        pass
    assert "Traceback" not in str(refusal.value)
    return " ".join(str(refusal.value).split())


def run(agent, words, exit_code=0):
    """The JSON that a command prints, or its error. ``agent`` may be None."""
    at = [] if agent is None else [f"--target={agent.control}"]
    yes = ["--yes"] * words.startswith(("backup prune", "backup restore", "storage rebuild"))
    result = CliRunner().invoke(main, [*words.split(), *at, *yes, "--json"])
    assert result.exit_code == exit_code, (result.output, result.exception)
    return result.output if exit_code == 2 else json.loads(result.stdout)


def keys_of(numbers, name="team-a"):
    return [hashlib.sha256(f"{name} {number}".encode()).digest() for number in numbers]


def blocks_of(numbers):
    """Every third block compresses."""
    rows = [
        np.random.default_rng(n).integers(256 if n % 3 else 4, size=BLOCK_BYTES) for n in numbers
    ]
    return np.array(rows, np.uint8)


def store(agent, numbers, name="team-a", *, persistent=True):
    with host(agent, name) as dpu:
        return dpu.store(keys_of(numbers, name), blocks_of(numbers), persistent=persistent).statuses


def delete(agent, numbers, name="team-a"):
    with host(agent, name) as dpu:
        assert not dpu.delete(keys_of(numbers, name)).any()


def found(agent, numbers, name="team-a"):
    """The numbers whose blocks the agent has; their bytes must be right."""
    blocks = np.zeros((len(numbers), BLOCK_BYTES), np.uint8)
    with host(agent, name) as dpu:
        ok = dpu.retrieve(keys_of(numbers, name), blocks).ok
    assert (blocks == blocks_of(numbers))[ok].all()
    return [number for number, is_there in zip(numbers, ok, strict=True) if is_there]


def sizes_in(folder: Path):
    return {str(p.relative_to(folder)): p.stat().st_size for p in folder.rglob("*") if p.is_file()}
