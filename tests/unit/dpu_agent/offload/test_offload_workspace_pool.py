"""All lanes share bounded pools, wait for them in turn, and leave nothing behind."""

import hashlib
import os
import random
import threading
from contextlib import ExitStack, closing

import numpy as np
import pytest

from dpu_agent.data.cipher.cipher_state import WORKSPACE_BYTES
from dpu_agent.offload import lane_pools
from dpu_agent.offload.config import OffloadConfig
from dpu_agent.offload.opening import Offload
from dpu_agent.offload.workspace_pool import (
    MOST_WORKSPACES,
    AgentPools,
    Borrower,
    Pool,
    long_area_bytes,
    most_offload_bytes,
    pool_bytes,
)
from kvlane.capsule import KeyStatus, Opcode
from kvlane.codecs.run import inverse, run_steps
from kvlane.codecs.steps import Step, pack_steps
from kvlane.errors import VerbsError
from kvlane.transport.verbs.enums import WrOpcode
from tests.support.agent import capsule_host
from tests.support.agent.capsule_host import BLOCK_BYTES, key_array
from tests.support.offload.cipher_rig import CipherRig
from tests.support.offload.pipelines import AES, KEY
from tests.support.waiting import is_readable

MIB = 1 << 20
DIGEST = [Step("sha256", digest_only=True)]
SEAL = Step(AES, key=KEY, nonce=bytes(12))
BY_THREADS, BY_PYTHON = DIGEST, [Step("int8")]
EITHER = pytest.mark.parametrize("steps", [BY_THREADS, BY_PYTHON], ids=["tasks", "batches"])
SOURCE = bytes(range(64)) * 4


@pytest.fixture
def undo():
    with ExitStack() as stack:
        yield stack


class Party:
    """A borrower, which stands for other lanes."""

    def __init__(self, undo, pool):
        self.wake_fd = os.eventfd(0)
        undo.callback(os.close, self.wake_fd)
        self.borrower = Borrower(pool, self.wake_fd)
        undo.callback(self.borrower.withdraw)
        self.borrow, self.give_back = self.borrower.borrow, self.borrower.give_back

    def is_woken(self):
        return is_readable(self.wake_fd) and bool(os.eventfd_read(self.wake_fd))


def emptied(undo, pool):
    """Take all units, and return the function that gives them back."""
    party, nbytes = Party(undo, pool), len(pool.memory)
    assert party.borrow(nbytes) == 0
    return lambda: party.give_back(0, nbytes)


def send(host, steps, source=SOURCE, room=512, count=1):
    """Send a job whose pairs are all the same."""
    host.memory.data[: len(source)] = source
    pairs = host.descriptors(*[0, -(-len(source) // BLOCK_BYTES)] * count, length=room)
    pairs["length"][::2] = len(source)
    packed = pack_steps(steps)
    padded = np.zeros(max(len(pairs), 2 * -(-len(packed) // 64)), pairs.dtype)
    padded[: len(pairs)] = pairs
    area = np.frombuffer(packed.ljust(32 * len(padded), b"\0"), np.uint8)
    host.send(Opcode.OFFLOAD, area.reshape(-1, 32), padded)


def output(rig, host, source=SOURCE):
    result = rig.response(host).results[1]
    start = len(source) + -len(source) % BLOCK_BYTES
    return KeyStatus(result["status"]) or host.memory[start:][: result["length"]].tobytes()


def wanted(steps, source=SOURCE):
    out = np.empty(2 * len(source) + 512, np.uint8)
    return out[: run_steps(steps, np.frombuffer(source, np.uint8), out)].tobytes()


def lanes_of(undo, count):
    """Return the lanes of one agent, whose cipher threads have started."""
    parts = Offload(OffloadConfig(threads=1))
    rigs = [undo.enter_context(closing(CipherRig(parts=parts))) for _ in range(count)]
    for rig in rigs:
        send(host := rig.host(), DIGEST)
        assert output(rig, host) == hashlib.sha256(SOURCE).digest()
        rig.python_commands = 0
    return rigs


def pool_of(rig, *, is_long=False):
    return rig.parts.pools.pool(is_long=is_long)


def is_all_free(pool):
    return pool.free_units * pool.unit_bytes == len(pool.memory)


@pytest.fixture
def large_hosts(monkeypatch):
    monkeypatch.setattr(capsule_host, "HOST_BLOCKS", 32 * MIB // BLOCK_BYTES)


@pytest.mark.parametrize(("lanes", "count"), [(1, 4), (2, 8), (8, 32), (64, MOST_WORKSPACES)])
@pytest.mark.parametrize("sizes", [(4096, 4096), (256 * MIB, 0), (5 * MIB + 1, 5 * MIB + 1)])
def test_the_pools_stay_within_their_stated_bound(lanes, count, sizes):
    config = OffloadConfig()
    pools = AgentPools(config)
    for _ in range(lanes):
        pools.add_lane(long_area_bytes(16 * MIB, *sizes))
    short, long = (len(pools.pool(is_long=each).memory) for each in (False, True))
    assert short == count * WORKSPACE_BYTES
    assert long >= max(16 * sizes[1], sizes[0]) + sizes[0] + 128
    assert short + long <= pool_bytes(config, lanes, *sizes) <= pool_bytes(config, 8, *sizes)
    assert pool_bytes(config, lanes, *sizes) < most_offload_bytes(config, lanes, *sizes)


def test_the_lowest_units_are_used_again(undo):
    party = Party(undo, Pool(8, 64, 0))
    assert [party.borrow(nbytes) for nbytes in (0, 65, 64)] == [0, 64, 192]
    party.give_back(64, 65)
    assert [party.borrow(nbytes) for nbytes in (129, 1)] == [256, 64]


def test_requests_are_served_in_order_and_none_passes_a_long_one(undo):
    pool = Pool(3, 1, 0)
    holder, long, short = (Party(undo, pool) for _ in range(3))
    assert [holder.borrow(1), holder.borrow(1)] == [0, 1]
    assert [long.borrow(3), short.borrow(1)] == [None, None]
    holder.give_back(0, 1)
    assert (holder.borrow(1), long.is_woken()) == (None, False)
    holder.give_back(1, 1)
    assert (long.is_woken(), short.is_woken(), long.borrow(3)) == (True, False, 0)
    long.give_back(0, 3)
    assert (short.is_woken(), holder.is_woken()) == (True, True)
    assert (holder.borrow(1), short.borrow(1)) == (1, 0)


@pytest.mark.parametrize("is_granted", [False, True])
def test_a_withdrawn_request_leaves_its_turn_to_the_next(undo, is_granted):
    pool = Pool(1, 1, 0)
    release, first, second = emptied(undo, pool), Party(undo, pool), Party(undo, pool)
    assert [first.borrow(1), second.borrow(1)] == [None, None]
    steps = [first.borrower.withdraw, release]
    for step in reversed(steps) if is_granted else steps:
        step()
    assert (second.is_woken(), second.borrow(1)) == (True, 0)


def test_half_of_the_workspaces_are_kept_for_lanes_that_have_none(undo):
    pools = AgentPools(OffloadConfig())
    for _ in range(64):
        pools.add_lane(0)
    frozen = [Party(undo, pools.pool(is_long=False)) for _ in range(20)]
    held = [sum(party.borrow(1) is not None for _ in range(4)) for party in frozen]
    assert held == [4] * 4 + [1] * 16


@pytest.mark.slow
def test_threads_never_share_a_unit_and_all_finish(undo):
    pool, clashes = Pool(6, 1, 2), []

    def work(party, number):
        rng = random.Random(number)
        for _ in range(300):
            nbytes = rng.choice((1, 1, 2, 6))
            while (offset := party.borrow(nbytes)) is None:
                os.eventfd_read(party.wake_fd)
            pool.memory[offset : offset + nbytes] = number
            os.sched_yield()
            clashes.extend(set(pool.memory[offset : offset + nbytes]) - {number})
            party.give_back(offset, nbytes)

    threads = [
        threading.Thread(target=work, args=(Party(undo, pool), n), daemon=True) for n in range(5)
    ]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    assert (clashes, pool.free_units) == ([], 6)


@EITHER
def test_a_lane_waits_for_a_workspace_and_is_woken(undo, steps):
    (rig,) = lanes_of(undo, 1)
    release, host = emptied(undo, pool_of(rig)), rig.host()
    send(host, steps)
    rig.turn()
    assert host.responses() == []
    while is_readable(rig.offload.wake_fd):
        rig.wait()
    release()
    rig.wait()
    assert output(rig, host) == wanted(steps)
    assert rig.python_commands == (steps is BY_PYTHON)
    assert is_all_free(pool_of(rig))


@EITHER
@pytest.mark.parametrize("is_granted", [False, True])
def test_a_session_may_end_while_it_waits(undo, steps, is_granted):
    (rig,) = lanes_of(undo, 1)
    release, host = emptied(undo, pool_of(rig)), rig.host()
    send(host, steps)
    rig.turn()
    if is_granted:
        release()
    rig.server.close(host.session)
    rig.turn()
    if not is_granted:
        release()
    assert is_all_free(pool_of(rig))
    send(host := rig.host(), steps)
    assert output(rig, host) == wanted(steps)


@pytest.mark.slow
def test_a_frozen_host_stops_no_other_lane_and_its_end_frees_all(undo):
    frozen, sound = lanes_of(undo, 2)
    frozen.fabric.hold(WrOpcode.RDMA_READ)
    stuck = frozen.host()
    for steps in (BY_THREADS, BY_PYTHON):
        send(stuck, steps, count=100)
        frozen.turn()
    assert pool_of(sound).free_units == 1
    for steps in (BY_THREADS, BY_PYTHON):
        send(host := sound.host(), steps, count=100)
        assert output(sound, host) == wanted(steps)
    frozen.server.close(stuck.session)
    frozen.fabric.release()
    frozen.turn()
    assert is_all_free(pool_of(sound))


@pytest.mark.slow
@pytest.mark.usefixtures("large_hosts")
def test_long_batches_neither_need_workspaces_nor_delay_short_ones(undo):
    (rig,) = lanes_of(undo, 1)
    long, short, source = rig.host(), rig.host(), random.Random(1).randbytes(12 * MIB)
    release = emptied(undo, pool_of(rig))
    send(long, DIGEST, source, 16 * MIB, count=5)
    assert output(rig, long, source) == wanted(DIGEST, source)
    release()
    release = emptied(undo, pool_of(rig, is_long=True))
    ended = rig.host()
    for host in (ended, long):
        send(host, [SEAL], source, 13 * MIB)
        rig.turn()
    send(short, BY_PYTHON)
    assert output(rig, short) == wanted(BY_PYTHON)
    rig.server.close(ended.session)
    release()
    assert output(rig, long, source) == wanted([SEAL], source)
    assert is_all_free(pool_of(rig, is_long=True))


@pytest.mark.slow
@pytest.mark.usefixtures("large_hosts")
@pytest.mark.parametrize(
    ("steps", "source_mib", "python_commands"),
    [
        ([Step("lz4"), SEAL], 3, 0),
        ([Step("lz4"), SEAL, Step("crc32c"), Step("sha256")], 2, 0),
        ([Step("lz4"), SEAL], 3.5, 1),
        ([SEAL, Step("lz4"), Step("crc32c")], 3, 1),
    ],
)
def test_results_between_steps_stay_within_the_workspace(undo, steps, source_mib, python_commands):
    (rig,) = lanes_of(undo, 1)
    host, source = rig.host(), random.Random(1).randbytes(int(source_mib * MIB))
    send(host, steps, source, len(source) + 65536)
    coded = output(rig, host, source)
    assert (coded, rig.python_commands) == (wanted(steps, source), python_commands)
    send(host, inverse(steps), coded, len(source))
    assert output(rig, host, coded) == source
    assert not pool_of(rig).memory[WORKSPACE_BYTES:].any()


@pytest.mark.slow
@pytest.mark.parametrize("pipeline", ["lz4", "zstd,crc32c", "int8"])
def test_former_bytes_of_a_workspace_reach_no_host_and_no_slot(undo, pipeline):
    (rig,) = lanes_of(undo, 1)
    seen = []
    for former in (0x00, 0xFF):
        host, key = rig.host(pipeline), key_array(1)
        for steps in ([SEAL], [Step("lz4"), SEAL], [Step("int4", group=7)], [Step("zstd")]):
            pool_of(rig).memory[:] = former
            send(host, steps)
            assert output(rig, host) == wanted(steps)
        for opcode, index in ((Opcode.STORE, 0), (Opcode.RETRIEVE, 9)):
            pool_of(rig).memory[:] = former
            (result,) = rig.results(host, opcode, key, host.descriptors(index, length=100))
            assert result["status"] == KeyStatus.OK
        seen.append((host.memory.tobytes(), rig.stored(key[0]).tobytes()))
        rig.store.delete(key)
    assert seen[0] == seen[1]


def test_another_thread_registers_and_a_failure_costs_only_its_command(undo, monkeypatch, caplog):
    threads, register = [], lane_pools.register_payload

    def refuse_once(*arguments):
        threads.append(threading.current_thread())
        if len(threads) == 1:
            raise VerbsError("the memlock limit is reached")
        return register(*arguments)

    monkeypatch.setattr(lane_pools, "register_payload", refuse_once)
    rig = undo.enter_context(closing(CipherRig()))
    host = rig.host()
    for expected in (KeyStatus.ABORTED, wanted(DIGEST), wanted(DIGEST)):
        send(host, DIGEST)
        assert output(rig, host) == expected
    assert len(threads) == 2
    assert threading.current_thread() not in threads
    assert "raise the memory or memlock limit" in caplog.text


def test_a_session_may_end_during_the_registration(undo):
    rig = undo.enter_context(closing(CipherRig()))
    send(host := rig.host(), DIGEST)
    rig.run()
    rig.server.close(host.session)
    rig.wait()
    rig.turn()
    assert is_all_free(pool_of(rig))


def test_cipher_threads_may_use_all_processors(undo):
    rig = undo.enter_context(closing(CipherRig()))
    send(host := rig.host(), DIGEST)
    assert output(rig, host) == wanted(DIGEST)
    allowed = [os.sched_getaffinity(each.native_id) for each in rig.offload._ciphers._threads]
    assert allowed == [os.sched_getaffinity(0)] * len(allowed) != []
