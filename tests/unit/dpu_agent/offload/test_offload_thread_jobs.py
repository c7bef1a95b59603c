"""Cipher threads give a job the outputs of ``run_steps``, and leave single failures to Python."""

import numpy as np
import pytest

from dpu_agent.data.arena import SEEN
from kvlane.capsule import KeyStatus, Opcode
from kvlane.codecs.run import inverse, run_steps
from kvlane.codecs.steps import Step, pack_steps, unpack_steps
from kvlane.errors import ConfigError
from kvlane.kernels.native.calls import Callbacks
from kvlane.transport.verbs.enums import WrOpcode
from tests.support.agent.capsule_host import BLOCK_BYTES
from tests.support.offload.cipher_rig import CipherRig
from tests.support.offload.pipelines import AES, KEY

ROOM = 4096
NOISE = np.random.default_rng(1).bytes(3000)
SOURCES = [b"", b"x", NOISE[:16], NOISE, NOISE[:30] * 100] * 4
"""More than one task takes."""
SEAL = Step(AES, key=KEY, nonce=b"\xff" * 11 + b"\xf8", aad=b"aad")
SHORT_SEAL = Step("aes-128-gcm", key=KEY[:16], nonce=bytes(12), aad=NOISE[:1024])
CHAINS = [
    *([Step(name, level=level)] for name in ("zstd", "lz4", "deflate") for level in (1, 9)),
    *([Step(name)] for name in ("crc32c", "sha256")),
    [SEAL],
    [SHORT_SEAL],
    [Step("zstd"), SEAL, Step("crc32c")],
    [Step("sha256"), Step("lz4"), SEAL, SHORT_SEAL, *[Step("deflate"), Step("crc32c")] * 2],
]


def name_of(steps):
    return "+".join(f"{step.algorithm}:{step.level}" for step in steps)


class Jobs:
    """A host whose lane has cipher threads."""

    def __init__(self, copier=SEEN, **settings):
        self.rig = CipherRig(copier, **settings)
        self.host = self.rig.host()
        if self.run([Step("sha256")], [b"first"]) == [KeyStatus.UNSUPPORTED]:
            self.run([SEAL], [b"first"])  # only a job that the profile offers starts the threads
        self.rig.python_commands = 0

    def pairs(self, sources, room=ROOM):
        host, stride = self.host, ROOM // BLOCK_BYTES
        host.memory[:] = 0
        pairs = host.descriptors(*range(0, 2 * len(sources) * stride, stride), length=room)
        for at, source in enumerate(sources):
            host.memory.data[2 * at * ROOM :][: len(source)] = source
            pairs["length"][2 * at] = len(source)
        return pairs

    def send(self, packed, pairs):
        count = max(len(pairs), 2 * -(-len(packed) // 64))
        padded = np.zeros(count, pairs.dtype)
        padded[: len(pairs)] = pairs
        area = np.frombuffer(packed.ljust(32 * count, b"\0"), np.uint8)
        self.host.send(Opcode.OFFLOAD, area.reshape(-1, 32), padded)

    def ask(self, packed, pairs):
        """Return each pair's output, or its status if it has failed."""
        self.send(packed, pairs)
        results, memory = self.rig.response(self.host).results[1::2], self.host.memory
        starts = (pairs["addr"][1::2] - self.host.region.addr).tolist()
        return [
            KeyStatus(result["status"]) or memory[at:][: result["length"]].tobytes()
            for result, at in zip(results, starts, strict=False)
        ]

    def run(self, steps, sources, room=ROOM):
        return self.ask(pack_steps(steps), self.pairs(sources, room))

    def target(self, index):
        return self.host.memory[(2 * index + 1) * ROOM :][:ROOM]


@pytest.fixture
def jobs(request):
    made = Jobs(**getattr(request, "param", {}))
    yield made
    made.rig.close()


def by_python(steps, sources):
    out = np.empty(ROOM, np.uint8)
    return [
        out[: run_steps(steps, np.frombuffer(source, np.uint8), out, index)].tobytes()
        for index, source in enumerate(sources)
    ]


@pytest.mark.slow
@pytest.mark.parametrize("steps", CHAINS, ids=name_of)
def test_outputs_are_those_of_python_in_both_directions(jobs, steps):
    outputs = jobs.run(steps, SOURCES)
    assert outputs == by_python(steps, SOURCES)
    assert jobs.run(inverse(steps), outputs) == SOURCES
    assert (jobs.rig.python_commands, jobs.rig.offload.counts["buffers"]) == (0, 41)


@pytest.mark.parametrize("name", ["crc32c", "sha256"])
def test_a_digest_alone(jobs, name):
    steps = [Step(name, digest_only=True)]
    assert jobs.run(steps, SOURCES, room=32) == by_python(steps, SOURCES)
    assert jobs.rig.python_commands == 0


def test_random_nonces_differ(jobs):
    steps = [Step(AES, key=KEY)]
    outputs = jobs.run(steps, SOURCES) + jobs.run(steps, SOURCES)
    assert by_python(inverse(steps), outputs) == SOURCES * 2
    assert (len({each[:12] for each in outputs}), jobs.rig.python_commands) == (40, 0)


@pytest.mark.slow
@pytest.mark.parametrize("steps", CHAINS[::2], ids=name_of)
def test_a_target_needs_the_length_of_its_output_and_no_more(jobs, steps):
    (output,) = by_python(steps, [source := SOURCES[-1]])
    ways = (steps, source, output), (inverse(steps), output, source)
    for chain, given, wanted in ways:
        assert jobs.run(chain, [given], len(wanted)) == [wanted]
    assert jobs.rig.python_commands == 0
    for chain, given, wanted in ways:
        (status,) = jobs.run(chain, [given], len(wanted) - 1)
        assert status == (KeyStatus.BAD_LENGTH if len(steps) == 1 else KeyStatus.UNSUPPORTED)
        assert not jobs.target(0).any()


@pytest.mark.parametrize("name", ["zstd", "lz4", "deflate"])
def test_decompression_takes_whole_frames_only(jobs, name):
    (frame,), undo = by_python([Step(name)], [NOISE[:99]]), [Step(name, undo=True)]
    assert (jobs.run(undo, [frame * 2]), jobs.rig.python_commands) == ([NOISE[:99] * 2], 0)
    sources = [b"", frame[:-1], frame + b"x", b"x" + frame, frame]
    assert jobs.run(undo, sources) == [*[KeyStatus.BAD_DATA] * 4, NOISE[:99]]


@pytest.mark.parametrize(
    ("step", "status"), [(SEAL, KeyStatus.BAD_TAG), (Step("crc32c"), KeyStatus.BAD_DATA)]
)
def test_a_changed_source_gives_its_target_no_byte(jobs, step, status):
    (sound,) = by_python([step], [NOISE])
    changed = [sound[:at] + bytes([sound[at] ^ 1]) + sound[at + 1 :] for at in (0, 99, 3003)]
    sources = [*changed, sound[:-1], sound[:3], b"", sound]
    assert jobs.run(inverse([step]), sources) == [*[status] * 6, NOISE]
    assert not any(jobs.target(index).any() for index in range(6))
    counts = jobs.rig.offload.counts
    assert (counts["buffers"], counts["failed_buffers"]) == (2, 6)


def test_no_pair_that_has_replaced_its_source_runs_again(jobs):
    pairs = jobs.pairs(SOURCES)
    pairs["addr"][1::2] = pairs["addr"][::2]
    pairs["length"][7], pairs["rkey"][36] = 5, pairs["rkey"][36] + 1
    wanted = by_python([SEAL], SOURCES)
    wanted[3], wanted[18] = KeyStatus.BAD_LENGTH, KeyStatus.BAD_REGION
    assert jobs.ask(pack_steps([SEAL]), pairs) == wanted


@pytest.mark.slow
@pytest.mark.parametrize("step", [Step("zstd"), SEAL], ids=["zstd", "aes"])
def test_the_threads_run_no_steps_that_python_refuses(jobs, step):
    packed, refused = pack_steps([step]), 0
    for at in range(17):
        for value in (0, 2, 3, 20, 255):
            changed = (packed[:at] + bytes([value]) + packed[at + 1 :]).ljust(128, b"\0")
            try:
                unpack_steps(changed)
            except ConfigError:
                assert jobs.ask(changed, jobs.pairs([NOISE])) == [KeyStatus.UNSUPPORTED]
                refused += 1
    assert refused > 20


@pytest.mark.parametrize("jobs", [{"profile": "bluefield-3"}], indirect=True)
def test_the_threads_offer_only_the_steps_of_the_profile(jobs):
    steps = [Step("lz4")]
    assert jobs.run(inverse(steps), by_python(steps, SOURCES)) == SOURCES
    assert jobs.rig.python_commands == 0
    assert jobs.run(steps, [NOISE]) == [KeyStatus.UNSUPPORTED]


def test_jobs_need_no_view_of_the_slots():
    copies = Callbacks()
    jobs = Jobs(copies.add(lambda *_: -1))
    assert (jobs.run([SEAL], SOURCES), jobs.rig.python_commands) == (by_python([SEAL], SOURCES), 0)
    jobs.rig.close()


@pytest.mark.slow
@pytest.mark.parametrize("held", [WrOpcode.RDMA_READ, None, WrOpcode.RDMA_WRITE])
def test_an_ended_session_gets_no_write_and_keeps_no_task(jobs, held):
    rig = jobs.rig
    for _ in range(5):  # more than there are tasks
        rig.fabric.hold(held or WrOpcode.RDMA_WRITE)
        jobs.send(pack_steps([SEAL]), jobs.pairs([NOISE]))
        rig.turn()
        if held is WrOpcode.RDMA_WRITE:
            rig.wait()
            rig.turn()
        rig.server.close(jobs.host.session)
        rig.fabric.release()
        rig.turn()
        assert not jobs.target(0).any()
        jobs.host = rig.host()
    assert (jobs.run([SEAL], SOURCES), rig.python_commands) == (by_python([SEAL], SOURCES), 0)
