"""Blocks that were not found, or another's that were, because of what a key left out or shortened.

See docs/internals/published-faults.md; each test names its own by the places where it was
reported.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pytest

import host_driver
from host_driver import DriverConfig, SyncDpu
from host_driver.emulated import EmulatedAgent
from host_driver.integrations.naming import named_by_content
from kvlane.errors import NamespaceMismatchError
from kvlane.keys import adopted_key, block_key
from kvlane.namespace import Namespace
from tests.support.driver.driver_calls import payload
from tests.support.engines.small_engine import SmallEngine
from tests.support.engines.vllm_requests import FakeRequest
from tests.support.repository import run_python

HASHES = [b"engine hash %d" % number for number in range(3)]
BLOCKS = payload(len(HASHES))
PLAIN = Namespace(
    model="small",
    weights_version="1",
    kv_dtype="bfloat16",
    layout="block, head, token, element",
    block_tokens=16,
    num_layers=4,
    num_kv_heads=8,
    head_dim=64,
    tensor_size=2,
)
STORE_ELSEWHERE = """
import sys
import host_driver
from kvlane.namespace import Namespace
with host_driver.connect_sync(sys.argv[1], namespace=Namespace(name="seeds")) as dpu:
    keys = host_driver.block_chain(dpu.root_key, list(range(16)), 4)
    assert dpu.store(keys, [b"block %d" % number for number in range(4)]).ok.all()
"""
NAME_THINGS = """
from types import SimpleNamespace
from host_driver.integrations.lmcache.object_keys import KeyMaker
from host_driver.integrations.vllm.protocol.groups import FULL, CacheGroup, CacheGroups
from kvlane.keys import adopted_key, root_key
from kvlane.namespace import Namespace
for rank in range(2):
    root = root_key(Namespace(model="small", tensor_rank=rank, tensor_size=2))
    chunk = dict(chunk_hash=bytes(32), model_name="small", object_group_id=0, cache_salt="")
    print(KeyMaker(root).keys_of([SimpleNamespace(kv_rank=rank, **chunk)])[0].tobytes().hex())
    (name,) = CacheGroups((CacheGroup(FULL, 4),), 4).names([b"h"], b"", 0, range(1))
    print(adopted_key(root, name).hex())
"""
GOLDEN = """\
bff28bd54f28e28384a29053637c65fdc3a11af908d2a9a594944e3999d48984
5e73e7a78b20492f6340e246d7df83ab444091e12165dd44d4e39c7829a418d5
f83df5aa223f858668e2d9a44413324d1dd43cb10d1ed95fb62e4e9423fac9f9
59a5de84d4b50ff909bf323a0e5d163bd3ca563b8a99058a9b533361fa213d42
"""
"""The program prints for each rank a key of LMCache and one of vLLM."""


def connect(agent: EmulatedAgent, namespace: Namespace, salt: bytes = b"") -> SyncDpu:
    """As an engine that is described so."""
    config = DriverConfig(staging_bytes=1 << 20)
    return host_driver.connect_sync(
        agent.control, namespace=named_by_content("test", namespace), salt=salt, config=config
    )


def found(dpu: SyncDpu) -> int:
    """How many of the blocks an engine gets; no byte of the others may come."""
    keys = [adopted_key(dpu.root_key, each) for each in HASHES]
    into = np.full_like(BLOCKS, 0xEE)
    ok = dpu.retrieve(keys, into).ok
    assert np.array_equal(into[ok], BLOCKS[ok])
    assert (into[~ok] == 0xEE).all()
    assert dpu.match(keys) == ok.sum()
    return int(ok.sum())


@pytest.fixture(scope="module")
def stored(agent: EmulatedAgent) -> EmulatedAgent:
    """An agent that has the blocks of ``PLAIN``."""
    with connect(agent, PLAIN) as dpu:
        assert dpu.store([adopted_key(dpu.root_key, each) for each in HASHES], BLOCKS).ok.all()
        assert found(dpu) == len(HASHES)
    return agent


@pytest.mark.slow
def test_a_process_with_another_hash_seed_has_the_same_names(
    agent: EmulatedAgent, tmp_path: Path
) -> None:
    """LMCache#1139, LMCache#1739, vllm#42625: each process had a seed of its own."""
    ended = run_python(
        ["-c", STORE_ELSEWHERE, agent.control], cwd=tmp_path, env={"PYTHONHASHSEED": "1"}
    )
    assert ended.returncode == 0, ended.stderr
    with host_driver.connect_sync(agent.control, namespace=Namespace(name="seeds")) as dpu:
        keys = host_driver.block_chain(dpu.root_key, list(range(16)), 4)
        into = [bytearray(7) for _ in keys]
        assert dpu.retrieve(keys, into).ok.all()
        assert [bytes(each) for each in into] == [b"block %d" % number for number in range(4)]


@pytest.mark.slow
def test_ranks_agree_on_names_of_blocks_without_adapter_or_salt(tmp_path: Path) -> None:
    """LMCache#2979, LMCache#2136: a hash of None was an address, which differs between ranks."""
    assert run_python(["-c", NAME_THINGS], cwd=tmp_path).stdout == GOLDEN


@pytest.mark.parametrize(
    "change",
    [
        {"kv_dtype": "float8_e4m3"},
        {"quantization": "fp8, scale 0.5"},
        {"layout": "block, token, head, element"},
        {"block_tokens": 32},
        {"num_kv_heads": 4},
        {"head_dim": 128},
    ],
    ids=lambda change: next(iter(change)),
)
def test_bytes_of_another_dtype_or_geometry_are_a_miss(
    stored: EmulatedAgent, change: dict[str, Any]
) -> None:
    """sglang#33268: a run in fp8 read the bytes of one in bf16 as its own."""
    with connect(stored, replace(PLAIN, **change)) as dpu:
        assert found(dpu) == 0


@pytest.mark.slow
@pytest.mark.parametrize(
    "change",
    [
        {"weights_version": "2"},
        {"lora": "poet"},
        {"tensor_rank": 1},
        {"tensor_size": 4},
        {"pipeline_size": 2},
        {"context_size": 2},
        {"group": "window"},
        {"salt": b"another tenant"},
    ],
    ids=lambda change: next(iter(change)),
)
def test_nothing_is_shared_across_weights_salts_or_ranks(
    stored: EmulatedAgent, change: dict[str, Any]
) -> None:
    """sglang#24758, sglang#26747, DingoCache#115: models used pages that others had made."""
    salt = change.get("salt", b"")
    described = {name: value for name, value in change.items() if name != "salt"}
    with connect(stored, replace(PLAIN, **described), salt) as dpu:
        assert found(dpu) == 0


def test_images_that_differ_in_their_last_bits_are_told_apart(agent: EmulatedAgent) -> None:
    """LMCache#690, LMCache#3301, LMCache#4086: of an image's name 16 bits were left, or none."""
    images = [bytes(31) + bytes([number]) for number in range(64)]
    with connect(agent, replace(PLAIN, model="sees")) as dpu:
        keys = [block_key(dpu.root_key, [7] * 16, image) for image in images]
        assert dpu.store(keys[::2], images[::2]).ok.all()
        into = np.zeros((len(images), 32), np.uint8)
        assert dpu.retrieve(keys, into).ok.tolist() == [True, False] * 32
        assert [row.tobytes() for row in into[::2]] == images[::2]


def test_a_key_is_compared_to_its_last_bit(agent: EmulatedAgent) -> None:
    """LMCache#690: what is found must have all of the key that was asked for."""
    key = bytes(range(32))
    number = int.from_bytes(key, "little")
    siblings = [(number ^ 1 << bit).to_bytes(32, "little") for bit in range(256)]
    with connect(agent, PLAIN) as dpu:
        assert dpu.store([key], [key]).ok.all()
        assert not dpu.exist(siblings).any()
        assert dpu.store(siblings, siblings).ok.all()
        into = np.zeros((256, 32), np.uint8)
        assert dpu.retrieve(siblings, into).ok.all()
        assert [row.tobytes() for row in into] == siblings


def test_a_packed_layout_under_a_known_name_is_refused(agent: EmulatedAgent) -> None:
    """LMCache#4463, LMCache#4247, dynamo#14416: a cache was packed, and text was noise."""
    plain = replace(PLAIN, name="named by hand")
    with host_driver.connect_sync(agent.control, namespace=plain):
        packed = replace(plain, layout="block, head, keys beside values")
        with pytest.raises(NamespaceMismatchError, match="keys beside values") as refusal:
            host_driver.connect_sync(agent.control, namespace=packed)
    assert refusal.value.field == "layout"


def test_an_update_of_the_weights_leaves_no_block_of_the_old_ones(agent: EmulatedAgent) -> None:
    """vllm#42695, lmdeploy#4917, llm-d-kv-cache#396: trained models had old blocks."""
    before, after = FakeRequest("before", 17), FakeRequest("after", 17)
    with SmallEngine(agent.control, "trained") as engine:
        assert engine.compute(before, [1, 2, 3, 4, 5]) == [1, 2, 3, 4]
        assert engine.promised(FakeRequest("same weights", 17)) == 16
        engine.scheduler.forget_all()
        assert engine.promised(after) == 0
    with SmallEngine(agent.control, "trained", weights_version="2") as updated:
        assert updated.promised(after) == 0
