"""The worker side on a simulated device. test_device_copies.py runs these in a process."""

from __future__ import annotations

import ctypes
import sys
import threading
from contextlib import closing

import numpy as np
import pytest
import torch

from host_driver.integrations.vllm.protocol.plan import BlockRun, StepPlan
from host_driver.integrations.vllm.protocol.settings import ConnectorSettings
from host_driver.integrations.vllm.worker import device_copies, layer_loads, row_tests
from host_driver.integrations.vllm.worker.paged_cache import PagedCache
from host_driver.integrations.vllm.worker.side import WorkerSide
from host_driver.integrations.vllm.worker.staged_cache import LOAD_BUFFERS, Buffer
from kvlane.keys import adopted_key
from tests.engines import simulated_device
from tests.engines.simulated_device import on_device
from tests.support.engines.sending_link import SendingLink
from tests.support.waiting import wait_until

COUNTS = simulated_device.load()
DEVICE, ROOT = 1, bytes(32)
DEFAULT_STREAM = torch.accelerator.current_stream(DEVICE)
TOKENS = 16
EQUAL = ((2, 32),) * 3
"""The heads of each layer, and the bytes of a token in each head."""
SHAPES = {
    "equal": EQUAL,
    "latent cache and indexer": ((1, 656), (1, 132)) * 2,
    "draft model": ((2, 32), (2, 32), (3, 48)),
    "odd bytes": ((1, 7), (1, 5)),
}


class Agent(SendingLink):
    """Its answers to loads can be held back."""

    deadline_ms = 60_000

    def __init__(self):
        super().__init__()
        self.before_retrieve = lambda offset: None

    def retrieve(self, keys, rows, offset):
        self.before_retrieve(offset)
        return super().retrieve(keys, rows, offset)


class Rank:
    """A worker that saves the first half of its blocks, and loads them into the second."""

    def __init__(self, shapes=EQUAL, blocks=8, batch_blocks=2, **settings):
        self.blocks, self.agent = blocks, Agent()
        sizes = [2 * blocks * TOKENS * heads * nbytes for heads, nbytes in shapes]
        parts = torch.zeros(sum(sizes), dtype=torch.uint8).split(sizes)
        self.memory = {
            f"layer {n}": part.view(2 * blocks, TOKENS, *shape).transpose(1, 2)
            for n, (part, shape) in enumerate(zip(parts, shapes, strict=True))
        }
        self.right = {
            name: torch.randint(1, 256, each[:blocks].shape, dtype=torch.uint8)
            for name, each in self.memory.items()
        }
        self.layers = {name: on_device(each, DEVICE) for name, each in self.memory.items()}
        with torch.inference_mode():
            self.cache = PagedCache(self.layers, 2 * blocks)
        if batch_blocks:
            settings["staging_bytes"] = int(LOAD_BUFFERS * batch_blocks * self.cache.block_bytes)
        self.settings = ConnectorSettings(target="nowhere:1", **settings)
        self.worker = WorkerSide(self.agent, [self.cache], [ROOT], self.settings)
        self.names = [b"%d" % n for n in range(blocks)]
        for name in self.layers:
            self.worker.loads.wait_for_layer(name)

    def close(self):
        self.worker.close()
        torch.accelerator.synchronize()

    def queue_step(self):
        """Queue kernels that compute the first half of the blocks."""
        for name, layer in self.layers.items():
            layer[: self.blocks].copy_(on_device(self.right[name], DEVICE))

    def queue_clearing(self):
        """Queue kernels that clear the second half, as vLLM does with new blocks."""
        for layer in self.layers.values():
            layer[self.blocks :].copy_(torch.empty(1, dtype=torch.uint8, device=layer.device))

    def save(self):
        run = BlockRun("a", self.names, list(range(self.blocks)), positions=[0] * self.blocks)
        self.worker.begin_saves(StepPlan(saves=[run]))
        wait_until(self.worker.saver.take_ended)

    def begin_load(self, **plan):
        run = BlockRun("b", self.names, list(range(self.blocks, 2 * self.blocks)))
        self.worker.begin_loads(StepPlan(loads=[run], **plan))

    def end_load(self):
        """Return the missing blocks."""
        wait_until(lambda: self.settings.by_layer or self.worker.loads.take_ended())
        return self.worker.loads.take_missing()

    def is_right(self, *names):
        """Whether a kernel that ran now would read the right bytes in these layers, or in all."""
        loaded = {name: self.memory[name][self.blocks :] for name in names or self.memory}
        return all(torch.equal(each, self.right[name]) for name, each in loaded.items())


@pytest.fixture(autouse=True)
def _model_thread():
    """vLLM selects its rank's device, and computes in a stream of its own."""
    torch.accelerator.set_device_index(DEVICE)
    torch.accelerator.set_stream(torch.Stream())
    COUNTS.reset()


class StandInCuda:
    """The calls of ``CudaCalls``, made of the simulated device's own."""

    def __init__(self, device):
        self._device, self.copies = device, 0

    def enter_thread(self):
        assert torch.accelerator.current_device_index() == DEVICE

    def new_stream(self):
        return torch.Stream(self._device)

    def new_staging(self, nbytes):
        return torch.zeros(nbytes, dtype=torch.uint8, pin_memory=True).numpy()

    def copy(self, sources, targets, sizes):
        self.copies += 1
        for source, target, nbytes in np.stack([sources, targets, sizes], 1).tolist():
            self._view(target, nbytes).copy_(self._view(source, nbytes), non_blocking=True)

    def _view(self, address, nbytes):
        octets = (ctypes.c_uint8 * nbytes).from_address(address)
        on_host = torch.frombuffer(octets, dtype=torch.uint8)
        return on_host if on_host.is_pinned() else on_device(on_host, DEVICE)


@pytest.fixture(params=["kernels", "dma"], autouse=True)
def is_dma(request, monkeypatch):
    """Runs each case with both kinds of copies."""
    device_copies.queue_of.cache_clear()
    if request.param == "dma":
        monkeypatch.setattr(device_copies, "cuda_calls", StandInCuda)
        monkeypatch.setattr(device_copies, "LEAST_DMA_BYTES", 1)
    return request.param == "dma"


def round_trip_is_right(shapes=EQUAL, *, clears=True, **settings):
    with closing(Rank(shapes, **settings)) as rank:
        rank.queue_step()
        rank.save()
        if clears:
            rank.queue_clearing()
        rank.begin_load()
        was_right = rank.end_load() == set() and rank.is_right()
        torch.accelerator.synchronize()
        return was_right and rank.is_right()


def each_layer_is_right_in_time(shapes=EQUAL):
    """The model reads each layer while the network still holds the next one back."""
    with closing(Rank(shapes, batch_blocks=8, by_layer=True)) as rank:
        rank.queue_step()
        rank.save()
        may_come, are_right = threading.Semaphore(1), []
        rank.agent.before_retrieve = lambda offset: may_come.acquire()
        rank.begin_load()
        for name in sorted(rank.layers, key=rank.cache.layers.get):
            rank.worker.loads.wait_for_layer(name)
            are_right.append(rank.is_right(name))
            may_come.release()
        assert rank.end_load() == set()
        return all(are_right)


@pytest.fixture
def _single_layers(monkeypatch):
    monkeypatch.setattr(layer_loads, "LEAST_BYTES", 1)


@pytest.mark.usefixtures("_single_layers")
@pytest.mark.parametrize("by_layer", [False, True])
@pytest.mark.parametrize("batch_blocks", [0.5, 1, 3, 8])
@pytest.mark.parametrize("shapes", SHAPES.values(), ids=SHAPES)
def test_blocks_have_arrived_when_their_load_is_reported(shapes, batch_blocks, by_layer):
    sizes = {"blocks": 3 * LOAD_BUFFERS, "batch_blocks": batch_blocks}
    assert round_trip_is_right(shapes, **sizes, by_layer=by_layer)
    assert COUNTS.calls[0] == 0


@pytest.mark.usefixtures("_single_layers")
@pytest.mark.parametrize("shapes", SHAPES.values(), ids=SHAPES)
def test_a_layer_has_arrived_when_the_model_may_read_it(shapes):
    assert each_layer_is_right_in_time(shapes)


@pytest.mark.parametrize("shapes", SHAPES.values(), ids=SHAPES)
def test_a_device_stores_the_same_bytes_as_a_cpu(shapes):
    with closing(Rank(shapes)) as rank:
        rank.queue_step()
        rank.save()
        on_cpu = PagedCache(rank.memory, 2 * rank.blocks)
        on_cpu.gather(range(rank.blocks), rows := on_cpu.new_staging(8 * on_cpu.block_bytes))
        assert b"".join(rank.agent.stored.values()) == rows.tobytes()


@pytest.mark.parametrize(("by_layer", "most_waits"), [(False, 16), (True, 100)])
def test_8192_tokens_of_32_layers_wait_for_the_device_seldom(by_layer, most_waits):
    with closing(Rank(((2, 64),) * 32, 8192 // TOKENS, 0, by_layer=by_layer)) as rank:
        rank.queue_step()
        COUNTS.reset()
        rank.save()
        assert COUNTS.waits <= 16
        COUNTS.reset()
        rank.begin_load()
        for name in rank.layers:
            rank.worker.loads.wait_for_layer(name)
        assert rank.end_load() == set()
        assert COUNTS.waits <= most_waits
        assert rank.is_right()


@pytest.mark.parametrize("shapes", SHAPES.values(), ids=SHAPES)
def test_a_batch_is_one_call_that_overlaps_with_the_network(shapes, is_dma):
    with closing(Rank(shapes, blocks=8, batch_blocks=2)) as rank:
        rank.save()
        rank.begin_load()
        rank.end_load()
        in_flight = []

        def watched(copy):
            return lambda *told: in_flight.append(rank.agent.in_flight) or copy(*told)

        rank.cache.gather = watched(rank.cache.gather)
        rank.cache.scatter = watched(rank.cache.scatter)
        COUNTS.reset()
        rank.save()
        rank.begin_load()
        rank.end_load()
        # With kernels, the ids of each of the 8 batches take a transfer, and their chunks a kernel.
        expected = (0, 16 * len(shapes), 0) if is_dma else (16, 16, 0)
        assert (COUNTS.kernels, COUNTS.transfers, COUNTS.pageable_transfers) == expected
        assert not is_dma or device_copies.queue_of(rank.cache.device).cuda.copies == 16
        # A save's copy runs one batch ahead of its STORE. The link's pace decides a load's depth.
        assert in_flight[:4] == [0, 0, 1, 1]
        assert [*map(bool, in_flight[4:])] == [True, True, True, False]


@pytest.mark.parametrize("by_layer", [False, True])
def test_a_gap_leaves_its_block_alone_and_the_rows_in_pinned_memory(by_layer):
    with closing(Rank(batch_blocks=8, by_layer=by_layer)) as rank:
        rank.queue_step()
        rank.save()
        del rank.agent.stored[adopted_key(ROOT, rank.names[5])]
        COUNTS.reset()
        rank.begin_load()
        missing = rank.end_load()
        assert missing == ({13} if by_layer else {13, 14, 15})
        for right in rank.right.values():
            right[[block_id - 8 for block_id in missing]] = 0
        assert rank.is_right()
        assert COUNTS.pageable_transfers == 0


@pytest.mark.parametrize("by_layer", [False, True])
def test_a_load_that_raises_is_reported_after_its_copies_have_ended(by_layer):
    with closing(Rank(by_layer=by_layer)) as rank:
        rank.save()
        offsets = iter([0])
        rank.agent.before_retrieve = lambda _: next(offsets)
        rank.begin_load()
        assert rank.end_load() == set(range(8, 16))
        assert COUNTS.pending == 0


def test_the_start_leaves_nothing_on_the_device_that_a_sleep_could_discard():
    with closing(Rank()):
        assert (COUNTS.transfers, COUNTS.kernels) == (0, 0)


def test_each_copy_thread_has_a_stream_that_waits_for_no_later_step():
    torch.accelerator.set_stream(DEFAULT_STREAM)
    with closing(Rank()) as rank:
        streams = COUNTS.streams
        rank.save()
        may_come = threading.Event()
        rank.agent.before_retrieve = lambda _: may_come.wait()
        rank.begin_load()
        rank.queue_step()
        may_come.set()
        rank.end_load()
        assert COUNTS.pending == len(rank.layers)
        assert COUNTS.streams == streams + 2


@pytest.mark.parametrize("first", [0, 1, 200, 511])
def test_the_first_nan_is_found_once_its_copy_has_ended(monkeypatch, first):
    monkeypatch.setattr(row_tests, "_LEAST_PART_BYTES", 1)
    right = torch.ones((2, 512, 1, 1, 8), dtype=torch.float16)
    right[1, first::100, 0, 0, 3] = torch.nan
    values = torch.zeros_like(right)
    cache = PagedCache({str(n): on_device(each, DEVICE) for n, each in enumerate(values)}, 512)
    values[:] = right
    rows, marks = cache.new_staging(right.nbytes), np.zeros(512, np.bool_)
    cache.gather(range(512), rows, marks)()
    assert marks.argmax() == first
    assert marks[first]
    assert rows.tobytes() == right.movedim(1, 0).numpy().tobytes()


def test_a_load_into_unused_blocks_waits_for_no_step():
    with closing(Rank()) as rank:
        rank.save()
        rank.queue_step()
        rank.begin_load(has_unused_blocks=True)
        assert rank.end_load() == set()
        assert COUNTS.pending == len(rank.layers)


def test_a_failed_copy_loads_nothing_and_says_why(monkeypatch, caplog):
    def fail(*_):
        raise RuntimeError("the copy is refused")

    with closing(Rank()) as rank:
        rank.save()
        monkeypatch.setattr(StandInCuda, "copy", fail)
        monkeypatch.setattr(device_copies, "_pinned", fail)
        rank.begin_load()
        assert rank.end_load() == set(range(8, 16))
        assert "the copy is refused" in caplog.text


# Controls: without any one of the waits, the checks above fail.


@pytest.mark.parametrize(("caller", "clears"), [("begin_saves", False), ("begin_loads", True)])
def test_a_transfer_that_ignores_the_step_is_noticed(monkeypatch, caller, clears):
    written = PagedCache.written

    def unless_called_by(cache):
        return (lambda: None) if sys._getframe(1).f_code.co_name == caller else written(cache)

    monkeypatch.setattr(PagedCache, "written", unless_called_by)
    assert not round_trip_is_right(clears=clears)


@pytest.mark.parametrize(
    "caller",
    [
        pytest.param("take", id="a buffer is reused before its copy has ended"),
        pytest.param("open", id="a buffer is stored before its copy has ended"),
        pytest.param("wait_for_all", id="a load is reported before its copy has ended"),
    ],
)
@pytest.mark.parametrize("by_layer", [False, True])
def test_a_missing_wait_for_a_buffer_is_noticed(monkeypatch, caller, by_layer):
    wait = Buffer.wait

    def unless_called_by(buffer):
        if sys._getframe(1).f_code.co_name != caller:
            wait(buffer)

    monkeypatch.setattr(Buffer, "wait", unless_called_by)
    # The threads that test for NaN would run the copies.
    monkeypatch.setattr(row_tests.RowTests, "begin", lambda _, copied, *__: copied)
    assert not round_trip_is_right(blocks=3 * LOAD_BUFFERS, batch_blocks=1, by_layer=by_layer)


@pytest.mark.usefixtures("_single_layers")
def test_a_model_that_waits_only_for_the_network_is_noticed(monkeypatch):
    def for_the_network(loader, layer):
        wait_until(lambda: len(loader._copies) > layer)

    monkeypatch.setattr(layer_loads.LayerLoader, "_wait_for", for_the_network)
    assert not each_layer_is_right_in_time()


def test_a_thread_on_the_wrong_device_is_noticed(monkeypatch):
    monkeypatch.setattr(device_copies.DeviceQueue, "_enter_thread", lambda _: None)
    round_trip_is_right()
    assert COUNTS.calls[0] > 0


@pytest.mark.parametrize("is_dma", ["kernels"], indirect=True)
def test_a_transfer_from_pageable_memory_is_noticed():
    with closing(Rank()) as rank:
        rows = rank.cache.new_staging(1)
        COUNTS.reset()
        rank.cache.scatter(rows[[True]], [0])
        assert COUNTS.pageable_transfers == 1


@pytest.mark.parametrize("is_foreign", [False, True])
def test_a_temporary_of_another_stream_is_noticed(is_foreign):
    result, own = torch.zeros(8), torch.accelerator.current_stream()
    with torch.Stream() if is_foreign else own:
        temporary = torch.ones(8).to(own.device)
    on_device(result, DEVICE).copy_(temporary)
    del temporary
    own.synchronize()
    assert torch.equal(result, torch.ones(8)) != is_foreign
