"""The offload server answers every capsule, and a session may end at any stage of a batch."""

from __future__ import annotations

import hashlib
import os
import time
import zlib
from collections.abc import Callable, Iterator
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import numpy as np
import pytest

from dpu_agent.data.arena import SEEN
from dpu_agent.data.blocks import Blocks
from dpu_agent.offload.config import OffloadConfig
from dpu_agent.offload.frames import BODY_AT
from dpu_agent.offload.opening import Offload
from dpu_agent.offload.profile import Accelerators
from dpu_agent.offload.summing import crc32_of
from kvlane.capsule import CommandStatus, KeyStatus, Opcode, Response
from kvlane.codecs.steps import Step, pack_steps
from kvlane.errors import ConfigError
from kvlane.kernels.native.calls import Callbacks
from kvlane.kernels.native.rawmem import copy
from kvlane.namespace import Namespace
from kvlane.transport.verbs.enums import WrOpcode
from tests.support.agent.capsule_host import BLOCK_BYTES, CapsuleHost, ServerRig, key_array
from tests.support.offload.pipelines import AES, KeyPlace
from tests.support.storage.store_invariants import check_invariants

DIGEST = pack_steps([Step("sha256", digest_only=True)])
COPIES = Callbacks()
COPIER = COPIES.add(lambda to, source, nbytes, _: copy(to, source, nbytes) or 0)


class OffloadRig(ServerRig):
    """The test decides when a thread's result reaches the lane."""

    def __init__(self, copier: int) -> None:
        super().__init__(copier=copier)
        self.computed: SimpleQueue[Callable[[], None]] = SimpleQueue()
        self.parts = Offload(OffloadConfig(threads=1))
        self.offload = self.parts.new_server(Blocks(self.store, self.pool), None, self.computed.put)
        self.server.offload_to(self.offload)

    def host(self, session: int, steps: str = "") -> CapsuleHost:
        host = CapsuleHost(self.fabric.devices[1])
        pipeline = self.parts.pipeline_for(Namespace(), steps, BLOCK_BYTES)
        self.offload.pipelines[session], bound = pipeline, pipeline.frame_bound if steps else None
        remote = (host.qp.endpoint, [host.remote_region])
        host.attach(self.server.open(session, *remote, 4, frame_bound=bound), session)
        return host

    def response(self, host: CapsuleHost) -> Response:
        while True:
            self.run()
            self.run()
            if responses := host.responses():
                return responses[0]
            self.computed.get(timeout=30)()

    def statuses(self, host: CapsuleHost, *command: Any) -> list[int]:
        host.send(*command)
        return self.response(host).results["status"].tolist()


@pytest.fixture(params=[SEEN, COPIER], ids=["dram", "device memory"])
def rig(request: pytest.FixtureRequest) -> Iterator[OffloadRig]:
    made = OffloadRig(request.param)
    yield made
    made.offload.close()
    check_invariants(made.store)
    assert (made.store.stats().pinned, made.store.stats().writing, made.failures) == (0, 0, [])


def job(descriptors: Any, steps: bytes = DIGEST) -> tuple[Any, ...]:
    area = np.frombuffer(steps.ljust(32 * len(descriptors), b"\0"), np.uint8)
    return Opcode.OFFLOAD, area.reshape(-1, 32), descriptors


def test_each_pair_has_its_own_status(rig: OffloadRig) -> None:
    host = rig.host(5)
    host.fill([0])
    pairs = host.descriptors(0, 1, 0, 2, 0, 3, 0, 4)
    pairs["rkey"][[2, 5]] += 1
    pairs["length"][7] = 31
    wanted = [KeyStatus.OK, KeyStatus.BAD_REGION, KeyStatus.BAD_REGION, KeyStatus.BAD_LENGTH]
    assert rig.statuses(host, *job(pairs))[1::2] == wanted
    assert host.block(1)[:32].tobytes() == hashlib.sha256(host.block(0)).digest()
    assert not any(host.block(index).any() for index in (2, 3, 4))


@pytest.mark.slow
@pytest.mark.parametrize(
    "first", [None, (0, 0, 0), ((1 << 64) - 1, 0xFFFFFFFF, 0xFFFFFFFF)], ids=["sound", "0", "most"]
)
def test_a_pair_outside_all_regions_costs_only_itself(
    rig: OffloadRig, first: tuple[int, int, int] | None
) -> None:
    host = rig.host(5)
    host.fill([0])
    pairs = host.descriptors(0, 1, 0, 2)
    if first is not None:
        pairs["addr"][:2], pairs["rkey"][:2], pairs["length"][:2] = first
    statuses = rig.statuses(host, *job(pairs))[1::2]
    assert statuses == [KeyStatus.OK if first is None else KeyStatus.BAD_REGION, KeyStatus.OK]
    assert host.block(2)[:32].tobytes() == hashlib.sha256(host.block(0)).digest()


def test_malformed_jobs_are_answered(rig: OffloadRig) -> None:
    host = rig.host(5)
    for steps in (b"", b"\xff" * 64, b"\x09", b"\x01\x63"):
        assert rig.statuses(host, *job(host.descriptors(0, 1), steps))[1] == KeyStatus.UNSUPPORTED
    assert rig.ask(host, *job(host.descriptors(0))).status is CommandStatus.BAD_COUNT
    plain = ServerRig()
    refusal = plain.ask(plain.hosts[0], *job(host.descriptors(0, 1)))
    assert refusal.status is CommandStatus.BAD_OPCODE


@pytest.mark.slow
@pytest.mark.parametrize("held", [WrOpcode.RDMA_READ, None, WrOpcode.RDMA_WRITE])
def test_an_ended_session_gets_no_write_and_keeps_no_workspace(
    rig: OffloadRig, held: WrOpcode | None
) -> None:
    host = rig.host(4)
    rig.statuses(host, *job(host.descriptors(0, 1)))  # this registers the workspaces
    for session in range(5, 10):
        host = rig.host(session, "zstd")
        if held is not None:
            rig.fabric.hold(held)
        host.send(*job(host.descriptors(0, 1)))
        host.send(Opcode.STORE, key_array(session), host.descriptors(2))
        rig.run()
        results = [] if held is WrOpcode.RDMA_READ else [rig.computed.get() for _ in range(2)]
        if held is WrOpcode.RDMA_WRITE:
            results.pop(0)()
        rig.server.close(session)
        for deliver in results:
            deliver()
        rig.fabric.release()
        rig.run()
        assert not host.block(1).any()
    host = rig.host(20)
    assert rig.statuses(host, *job(host.descriptors(*[0, 1] * 100))) == [KeyStatus.OK] * 200


def test_a_region_is_kept_until_its_job_has_ended(rig: OffloadRig) -> None:
    host, ended = rig.host(5), []
    host.send(*job(host.descriptors(0, 1)))
    rig.run()
    rig.server.deregister(5, [host.remote_region.rkey], lambda: ended.append(host.block(1).any()))
    assert ended == []
    rig.response(host)
    assert ended == [True]


def test_frames_raw_blocks_and_a_damaged_frame_in_one_retrieve(rig: OffloadRig) -> None:
    plain, piped = rig.host(5), rig.host(6, "zstd,crc32c")
    plain.fill([0])
    piped.fill([1])
    piped.block(0)[:] = 7
    assert rig.statuses(piped, Opcode.STORE, key_array(9), piped.descriptors(0)) == [KeyStatus.OK]
    rig.pool.arena.buffer.reshape(-1, BLOCK_BYTES)[:, rig.store.stats().bytes - 1] ^= 1
    assert rig.statuses(plain, Opcode.STORE, key_array(1), plain.descriptors(0)) == [KeyStatus.OK]
    stored = rig.statuses(piped, Opcode.STORE, key_array(2, 3), piped.descriptors(0, 1))
    assert stored == [KeyStatus.OK, KeyStatus.BAD_LENGTH], "random bytes and a header fit no slot"
    got = rig.statuses(plain, Opcode.RETRIEVE, key_array(1, 2, 3, 9), plain.descriptors(4, 5, 6, 7))
    assert got == [KeyStatus.OK] * 2 + [KeyStatus.NOT_FOUND] * 2
    assert (plain.block(4) == plain.block(0)).all()
    assert (plain.block(5) == 7).all()
    assert (rig.store.stats().blocks, rig.offload.counts["unreadable_blocks"]) == (2, 1)


def test_damage_in_memory_gets_no_fresh_checksum(rig: OffloadRig) -> None:
    plain, piped = rig.host(5), rig.host(6, "lz4")
    for key, host in enumerate((plain, piped)):
        host.fill([0])
        short = host.descriptors(0)
        short["length"] = 100
        assert rig.statuses(host, Opcode.STORE, key_array(key), short) == [KeyStatus.OK]
    rig.pool.arena.buffer.reshape(-1, BLOCK_BYTES)[:, 90] ^= 1
    plain.send(Opcode.RETRIEVE, key_array(0, 1), plain.descriptors(1, 2))
    results = rig.response(plain).results
    assert results["status"].tolist() == [KeyStatus.OK, KeyStatus.NOT_FOUND]
    assert results["checksum"][0] == zlib.crc32(plain.block(0)[:100])


def test_modelled_accelerators_are_shared(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (path := tmp_path / "device.yaml").write_text("gb_per_s: {zstd: {forward: 0.5}}")
    device = Accelerators(str(path), model_rates=True)
    with monkeypatch.context() as patch:
        patch.setattr(time, "monotonic", lambda: 100.0)
        waits_s = [device.occupy([("zstd", undo)], 10**9, 100.0) for undo in (False, False, True)]
    assert waits_s == [2, 4, 0]
    path.write_text("gb_per_s: {brotli: {forward: 1}}")
    with pytest.raises(ConfigError, match="unknown algorithm 'brotli'"):
        Accelerators(str(path), model_rates=False)


@pytest.mark.hard
@pytest.mark.slow
@pytest.mark.parametrize("damaged", [None, 0, 1, 2])
def test_a_damaged_frame_among_encrypted_ones_costs_only_itself(
    rig: OffloadRig, tmp_path: Path, damaged: int | None
) -> None:
    rig.parts = Offload(OffloadConfig(**KeyPlace(tmp_path).settings))
    host, lengths = rig.host(5, AES), [100, 1, 133]
    host.fill([0, 1, 2])
    short = host.descriptors(0, 1, 2)
    short["length"] = lengths
    assert rig.statuses(host, Opcode.STORE, key_array(1, 2, 3), short) == [KeyStatus.OK] * 3
    if damaged is not None:
        (slot,) = np.flatnonzero(rig.store.arrays.table["length"] == lengths[damaged] + 92)
        rig.pool.arena.buffer[slot * BLOCK_BYTES + BODY_AT] ^= 1
    host.send(Opcode.RETRIEVE, key_array(1, 2, 3, 4), host.descriptors(4, 5, 6, 7))
    results = rig.response(host).results
    for i, length in enumerate(lengths):
        block = host.block(i)[: 0 if i == damaged else length].tobytes()
        status = KeyStatus.NOT_FOUND if i == damaged else KeyStatus.OK
        assert (results[i]["status"], results[i]["length"]) == (status, len(block))
        assert host.block(4 + i).tobytes() == block.ljust(BLOCK_BYTES, b"\0")
        assert results[i]["checksum"] == zlib.crc32(block)
    assert results[3]["status"] == KeyStatus.NOT_FOUND
    sound = 3 if damaged is None else 2
    assert rig.offload.counts["decoded_blocks"] == rig.store.stats().blocks == sound


@pytest.mark.hard
@pytest.mark.slow
def test_a_retrieve_of_two_ciphers_and_epochs_notices_a_destroyed_key(
    rig: OffloadRig, tmp_path: Path
) -> None:
    place, tenant = KeyPlace(tmp_path), Namespace().name
    rig.parts = Offload(OffloadConfig(**place.settings))
    strong, weak = rig.host(5, AES), rig.host(6, "aes-128-gcm")
    blocks = []

    def store(host: CapsuleHost) -> None:
        host.block(0)[:] = len(blocks) + 1
        short = host.descriptors(0)
        short["length"] = 100
        assert rig.statuses(host, Opcode.STORE, key_array(len(blocks)), short) == [KeyStatus.OK]
        blocks.append(host.block(0)[:100].tobytes())

    def retrieved(*keys: int) -> list[bytes | None]:
        into = strong.descriptors(*range(1, 1 + len(keys)))
        statuses = rig.statuses(strong, Opcode.RETRIEVE, key_array(*keys), into)
        return [
            None if bad else strong.block(i + 1)[:100].tobytes() for i, bad in enumerate(statuses)
        ]

    store(strong)
    place.run("rotate", tenant)
    store(strong)
    store(weak)
    assert retrieved(0, 1, 2) == blocks
    place.destroy(tenant)
    store(strong)
    assert retrieved(3, 0, 1, 2) == [blocks[3], None, None, None]
    assert rig.store.stats().blocks == 1


def test_the_first_threads_of_two_lanes_get_different_processors(
    rig: OffloadRig, monkeypatch: pytest.MonkeyPatch
) -> None:
    shares: list[list[int]] = []
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: {0, 1, 2, 3})
    monkeypatch.setattr(os, "sched_setaffinity", lambda _, share: shares.append(share))
    parts = Offload(OffloadConfig(threads=2))
    for _ in range(3):
        server = parts.new_server(Blocks(rig.store, rig.pool), None, rig.computed.put)
        server._threads.submit(int).result()
        server.close()
    assert shares == [[0, 2], [1, 3], [0, 2]]


@pytest.mark.parametrize("nbytes", [0, 1, 4099])
def test_checksums_are_zlibs(nbytes: int) -> None:
    data = np.random.default_rng(1).integers(0, 256, nbytes + 1, np.uint8)[1:]
    assert crc32_of(data.data) == crc32_of(memoryview(data.tobytes())) == zlib.crc32(data)
