"""Hit counts beside libcachesim's, an independent implementation of the textbook."""

from __future__ import annotations

import json
import subprocess
from functools import lru_cache
from itertools import islice

import pytest

from dpu_agent.cache.policy.classic import LruKPolicy
from kvlane.kernels.jit import JIT_ENABLED
from kvlane.trace import read_trace
from kvlane_tools.bench.peers.child import PEERS_PYTHON
from kvlane_tools.planning.accesses import Accesses, flatten
from kvlane_tools.planning.planner import hits_of, simulated_hits
from tests.support.conversation_trace import conversation_trace
from tests.support.policies.access_patterns import as_accesses, zipf_names
from tests.support.requirements import lacking

CLASSES = {
    "arc": "ARC",
    "belady": "Belady",
    "clock": "Clock",
    "lfu": "LFU",
    "lru": "LRU",
    "mq": "MQ",
    "s3_fifo": "S3FIFO",
    "sieve": "Sieve",
    "two_q": "TwoQ",
}
"""The policy's name -> libcachesim's class, which has the same definition and parameters."""

_COUNT_HITS = """
import json, sys, libcachesim
class_name, capacity, blocks, next_uses = json.load(sys.stdin)
cache = getattr(libcachesim, class_name)(capacity, hashpower=18)  # the default is slow to clear
request = libcachesim.Request()
request.obj_size = 1
hits = 0
for request.obj_id, request.next_access_vtime in zip(blocks, next_uses, strict=True):
    hits += cache.get(request)
print(hits)
"""
"""A program for the peers' Python, because libcachesim has no wheel for ours."""

# The interpreter gets a beginning of each trace, and capacities that fit it.
ZIPF_ACCESSES = 40_000 if JIT_ENABLED else 2_000
ZIPF_CAPACITIES = [100, 1_000] if JIT_ENABLED else [100]
REQUESTS = None if JIT_ENABLED else 40
CAPACITIES = [1_000, 3_000, 10_000, 30_000, 50_000] if JIT_ENABLED else [100, 300]

every_policy = pytest.mark.parametrize("name", sorted(CLASSES))
every_capacity = pytest.mark.parametrize("capacity", CAPACITIES)
every_zipf_trace = pytest.mark.parametrize(
    ("exponent", "capacity"), [(each, size) for each in (0.6, 1.0) for size in ZIPF_CAPACITIES]
)


def independent_hits(class_name: str, accesses: Accesses, capacity: int) -> int:
    if not PEERS_PYTHON.exists():
        lacking("libcachesim is not installed; run scripts/install-bench-peers --libcachesim")
    given = json.dumps([class_name, capacity, accesses.blocks.tolist(), next_uses(accesses)])
    told = subprocess.check_output([PEERS_PYTHON, "-I", "-c", _COUNT_HITS], input=given, text=True)
    return int(told)


def next_uses(accesses: Accesses) -> list[int]:
    """Return each access's next use for libcachesim's Belady; a huge number if there is none."""
    never = (1 << 63) - 1
    upcoming: dict[int, int] = {}
    found: list[int] = []
    for position, block in reversed(list(enumerate(accesses.blocks.tolist()))):
        found.append(upcoming.get(block, never))
        upcoming[block] = position
    return found[::-1]


@lru_cache
def zipf_accesses(exponent: float) -> Accesses:
    return as_accesses(zipf_names(distinct=5_000, count=ZIPF_ACCESSES, exponent=exponent, seed=7))


@pytest.fixture(scope="module")
def conversations() -> Accesses:
    """The trace as plain accesses, because libcachesim knows no chains."""
    return as_accesses(flatten(islice(read_trace(conversation_trace()), REQUESTS)).blocks.tolist())


@every_policy
@every_zipf_trace
@pytest.mark.slow
def test_on_a_zipf_trace(name: str, exponent: float, capacity: int) -> None:
    accesses = zipf_accesses(exponent)
    expected = independent_hits(CLASSES[name], accesses, capacity)
    assert hits_of(name, accesses, capacity)[0] == expected


@every_policy
@every_capacity
@pytest.mark.slow
def test_on_conversations(name: str, capacity: int, conversations: Accesses) -> None:
    expected = independent_hits(CLASSES[name], conversations, capacity)
    assert hits_of(name, conversations, capacity)[0] == expected


def lru_k_without_history(accesses: Accesses, capacity: int) -> int:
    """As libcachesim has it: it forgets a block's accesses when the block leaves."""
    return simulated_hits(LruKPolicy(capacity, retained_per_block=0), accesses, capacity)[0]


@pytest.mark.slow
@every_zipf_trace
def test_lru_k_on_a_zipf_trace(exponent: float, capacity: int) -> None:
    accesses = zipf_accesses(exponent)
    expected = independent_hits("LRUK", accesses, capacity)
    assert lru_k_without_history(accesses, capacity) == expected


@every_capacity
@pytest.mark.slow
def test_lru_k_on_conversations(capacity: int, conversations: Accesses) -> None:
    expected = independent_hits("LRUK", conversations, capacity)
    assert lru_k_without_history(conversations, capacity) == expected


def w_tinylfu_advantage(accesses: Accesses, capacity: int) -> float:
    """Our hit rate beyond libcachesim's. Its sketch counts no hit in the window, counts each
    meeting at the gate as a use, and ages only with hits in the main cache
    (docs/internals/policies.md)."""
    ours = hits_of("w_tinylfu", accesses, capacity)[0]
    return (ours - independent_hits("WTinyLFU", accesses, capacity)) / len(accesses.blocks)


@pytest.mark.slow
@every_zipf_trace
def test_w_tinylfu_is_near_on_a_zipf_trace(exponent: float, capacity: int) -> None:
    assert abs(w_tinylfu_advantage(zipf_accesses(exponent), capacity)) < 0.03


@every_capacity
@pytest.mark.slow
def test_w_tinylfu_is_not_far_on_conversations(capacity: int, conversations: Accesses) -> None:
    assert -0.01 < w_tinylfu_advantage(conversations, capacity) < 0.05
