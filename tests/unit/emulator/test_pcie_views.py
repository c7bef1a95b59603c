"""A view opens only what a WRITE or READ could reach, and nothing closes under it."""

from __future__ import annotations

import gc
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, closing

import numpy as np
import pytest

from emulator.driving._sleep_kernels import store_word
from emulator.pcie import layout
from emulator.pcie.device import PcieDevice
from kvlane.verbs.enums import AccessFlags
from kvlane.verbs.protocols import QpOptions, RemoteRange, ViewingQueuePair
from tests.support.verbs_backends import ALL_ACCESS, PATIENCE_S

_NBYTES = 8192


class Viewed:
    """An owner's shared memory, and another device's queue pair that leads to it."""

    def __init__(self, viewer: PcieDevice, owner: PcieDevice) -> None:
        self.viewer, self.owner = viewer, owner
        self.qp, self.owners_qp = (
            device.create_qp(device.create_cq(8), QpOptions()) for device in (viewer, owner)
        )
        self.memory = owner.alloc(_NBYTES)
        self.region = owner.register(self.memory, ALL_ACCESS)
        self.whole = (self.region.addr, self.region.rkey, _NBYTES)
        self.qp.connect(self.owners_qp.endpoint)
        self.owners_qp.connect(self.qp.endpoint)
        self.settle()

    def settle(self) -> None:
        """Let both devices read their control messages."""
        for _ in range(2 * layout.ATTEND_EVERY):
            self.owner.progress()
            self.viewer.progress()

    def offer(self, memory: np.ndarray, access: AccessFlags = ALL_ACCESS) -> RemoteRange:
        region = self.owner.register(memory, access)
        self.settle()
        return region.addr, region.rkey, region.length

    def opens(self, sources: list[RemoteRange], targets: list[RemoteRange]) -> bool:
        with self.qp.view(sources, targets) as lent:
            return lent is not None


@pytest.fixture
def ends(monkeypatch: pytest.MonkeyPatch) -> Iterator[Viewed]:
    monkeypatch.setattr("emulator.pcie.connections.QUIET_TIMEOUT_S", PATIENCE_S)
    with closing(PcieDevice()) as viewer, closing(PcieDevice()) as owner:
        yield Viewed(viewer, owner)


def test_a_view_reads_sources_and_writes_targets(ends: Viewed) -> None:
    (addr, rkey, _), ends.memory[:4] = ends.whole, (1, 2, 3, 4)
    assert isinstance(ends.qp, ViewingQueuePair)
    with ends.qp.view([(addr + 1, rkey, 3)], [(addr + _NBYTES - 3, rkey, 3)]) as (source, target):
        assert source.readonly
        target[:] = source
    assert ends.memory[-4:].tolist() == [0, 2, 3, 4]
    assert ends.viewer.counters()["viewed_bytes"] == 6


@pytest.mark.parametrize(
    "change", [(-1, 0, 0), (1, 0, 0), (0, 0, 1), (0, 1, 0), (0, 1 << 16, 0), (1 << 63, 0, 0)]
)
def test_one_wrong_range_refuses_the_view(ends: Viewed, change: RemoteRange) -> None:
    wrong = tuple(map(sum, zip(ends.whole, change, strict=True)))
    assert not ends.opens([wrong], [ends.whole])
    assert not ends.opens([], [wrong, ends.whole])
    assert ends.viewer.counters()["viewed_bytes"] == 0
    assert ends.opens([ends.whole], [ends.whole])


def test_an_empty_range_needs_a_key_and_a_place_too(ends: Viewed) -> None:
    addr, rkey, _ = ends.whole
    assert ends.opens([(addr, rkey, 0)], [(addr + _NBYTES, rkey, 0)])
    for wrong in ((0, 0, 0), (addr - 1, rkey, 0), ((1 << 64) - 1, rkey, 0), (addr, 0xFFFFFFFF, 0)):
        assert not ends.opens([wrong], [wrong])


def test_a_key_gives_only_its_access(ends: Viewed) -> None:
    readable = ends.offer(ends.memory, AccessFlags.REMOTE_READ)
    writable = ends.offer(ends.memory, AccessFlags.REMOTE_WRITE | AccessFlags.LOCAL_WRITE)
    assert ends.opens([readable], [writable])
    assert not ends.opens([writable], [])
    assert not ends.opens([], [readable])


def test_private_memory_and_long_ranges_get_no_view(ends: Viewed) -> None:
    assert not ends.opens([], [ends.offer(np.zeros(_NBYTES, np.uint8))])
    addr, rkey, nbytes = ends.offer(ends.owner.alloc(layout.VIEW_BYTES))
    assert ends.opens([], [(addr, rkey, nbytes)])
    assert not ends.opens([(addr, rkey, 1)], [(addr, rkey, nbytes)])


def test_an_owner_that_would_not_wait_gets_no_view(ends: Viewed) -> None:
    store_word(ends.owners_qp.channel.mapping.address + layout.CHANNEL_AWAITS_VIEWS, 0)
    assert not ends.opens([], [ends.whole])


def test_views_are_limited_and_come_back_after_errors(ends: Viewed) -> None:
    with pytest.raises(KeyError), ExitStack() as views:  # noqa: PT012
        for _ in range(layout.MAX_VIEWS):
            assert views.enter_context(ends.qp.view([], [ends.whole]))
        assert not ends.opens([], [ends.whole])
        raise KeyError
    assert ends.opens([], [ends.whole])


CLOSINGS: dict[str, Callable[[Viewed], None]] = {
    "region": lambda ends: ends.region.close(),
    "owner's queue pair": lambda ends: ends.owners_qp.close(),
    "owner": lambda ends: ends.owner.close(),
    "own queue pair": lambda ends: ends.qp.close(),
    "own device": lambda ends: ends.viewer.close(),
}


@pytest.mark.parametrize("closed", CLOSINGS)
@pytest.mark.parametrize("earlier", [0, layout.MAX_VIEWS - 1])
def test_closing_waits_for_a_view_and_refuses_the_next(
    ends: Viewed, closed: str, earlier: int
) -> None:
    with ThreadPoolExecutor(1) as thread:
        with ExitStack() as last:
            with ExitStack() as others:
                for _ in range(earlier):
                    others.enter_context(ends.qp.view([], [ends.whole]))
                (target,) = last.enter_context(ends.qp.view([], [ends.whole]))
            closing_it = thread.submit(CLOSINGS[closed], ends)
            assert not wait([closing_it], 0.1).done
            target[-1] = 9
        closing_it.result(PATIENCE_S)
    assert ends.memory[-1] == 9
    assert not ends.opens([], [ends.whole])


def test_memory_that_its_owner_frees_is_unmapped_after_the_views(ends: Viewed) -> None:
    ends.owner.register(ends.owner.alloc(_NBYTES), ALL_ACCESS).close()
    gc.collect()
    ends.owner.alloc(1)  # sends the UNMAP
    with ThreadPoolExecutor(1) as thread:
        with ends.qp.view([], [ends.whole]):
            unmapping = thread.submit(ends.settle)
            assert not wait([unmapping], 0.2).done
        unmapping.result(PATIENCE_S)
