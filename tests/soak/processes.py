"""Connections through forks, pools and threads: ``python -m tests.soak.processes --help``.

A parent stores and retrieves without a pause while a round of children and threads connect, misuse
what they have inherited, and end. No block may be wrong, no byte of the parent may change, and no
call may outlive its deadline.
"""

from __future__ import annotations

import argparse
import sys
import threading
import time
from collections.abc import Callable, Sequence
from concurrent.futures import Future, ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack, nullcontext
from functools import cache, partial
from multiprocessing import get_context

import numpy as np

import host_driver
from host_driver import DriverConfig, SyncDpu
from host_driver.emulated import EmulatedAgent, EmulatedOptions
from kvlane.errors import SessionError
from tests.support.driver.driver_calls import chain, payload
from tests.support.forked import in_child
from tests.support.soak import soak

LINKS = ("udp", "pcie")
BLOCKS = 16
WORKERS = 2
DEADLINE_S = 20.0
"""The deadline of a call. A worker makes few, so one that takes four times as long has hung."""
_MARK = 0xC5


def check_calls(dpu: SyncDpu, seed: int) -> None:
    """Store, look up, retrieve in both ways and delete, all in time and right."""
    keys, blocks = chain(dpu, BLOCKS, first_token=seed * 1000), payload(BLOCKS, seed=seed)
    copied = np.zeros_like(blocks)
    direct = dpu.alloc(blocks.nbytes).reshape(blocks.shape)
    in_time(lambda: dpu.store(keys, blocks))
    assert in_time(lambda: dpu.match(keys)) == BLOCKS
    for into in (copied, direct):
        assert in_time(lambda into=into: dpu.retrieve(keys, into)).ok.all()  # type: ignore[misc]
        assert (into == blocks).all(), f"wrong bytes with seed {seed}"
    in_time(lambda: dpu.delete(keys))
    dpu.free(direct)


def in_time(call: Callable[[], object]) -> object:
    """The result of a call, unless it has outlived its deadline."""
    began = time.monotonic()
    result = call()
    took = time.monotonic() - began
    assert took < DEADLINE_S, f"a call took {took:.1f} s"
    return result


def connect_and_check(control: str, link: str, seed: int) -> None:
    """Connect and check all calls, as every kind of worker does."""
    with host_driver.connect_sync(control, config=config_of(link)) as dpu:
        check_calls(dpu, seed)


def config_of(link: str) -> DriverConfig:
    """Settings for a link, with a deadline for every call."""
    return DriverConfig(device_options={"link": link}, operation_timeout_ms=int(DEADLINE_S * 1000))


class Parent:
    """An agent, and a connection that is in use all the time."""

    def __init__(self, link: str) -> None:
        self.link = link
        self.agent = EmulatedAgent(EmulatedOptions(capacity=64 << 20, link=link))
        self.dpu = host_driver.connect_sync(self.agent.control, config=config_of(link))
        self.marked = self.dpu.alloc(1 << 20)
        self.marked[:] = _MARK
        self._ending = threading.Event()
        self._executor = ThreadPoolExecutor(1)
        self.calls = 0
        self._use = self._executor.submit(self._use_all_the_time)

    def _use_all_the_time(self) -> None:
        while not self._ending.is_set():
            check_calls(self.dpu, 1)
            self.calls += 1

    def check(self) -> None:
        """Nothing of the parent has changed, and its calls go on."""
        assert (self.marked == _MARK).all(), "a child has written into its parent"
        if self._use.done():
            self._use.result()

    def misuse(self) -> None:
        """In a forked child."""
        try:
            in_time(lambda: self.dpu.retrieve([bytes(32)], [self.marked]))
        except SessionError:
            self.marked[:] = 0
            self.dpu.close()
        else:
            raise AssertionError("a child could use the connection of its parent")

    def close(self) -> None:
        """End the use, with whatever it has failed of."""
        self._ending.set()
        self._use.result(4 * DEADLINE_S)
        self.dpu.close()
        self.agent.close()


def fork(parent: Parent, seed: int) -> None:
    """Children that are forked and no more."""

    def child() -> None:
        parent.misuse()
        connect_and_check(parent.agent.control, parent.link, seed)

    assert in_child(child) == 0


def threads(parent: Parent, seed: int) -> None:
    """Threads with connections of their own and with one together, while another forks."""
    with ThreadPoolExecutor(2 * WORKERS) as pool:
        work: list[Future[None]] = []
        for number in range(WORKERS):
            own = (parent.agent.control, parent.link, seed + number)
            work.append(pool.submit(connect_and_check, *own))
            work.append(pool.submit(check_calls, parent.dpu, seed + WORKERS + number))
        assert in_child(parent.misuse) == 0
        for each in work:
            each.result(4 * DEADLINE_S)


def pool_of(method: str, *, kept: bool = False) -> Callable[[Parent, int], None]:
    """Workers of a ProcessPoolExecutor, new ones in every round unless they are ``kept``."""
    context = get_context(method)
    context.set_forkserver_preload(["host_driver", "tests.support.driver.driver_calls"])
    new_pool = partial(ProcessPoolExecutor, WORKERS, context)
    kept_pool = cache(new_pool)  # made on first use: every worker imports this module

    def run(parent: Parent, seed: int) -> None:
        with nullcontext(kept_pool()) if kept else new_pool() as pool:
            work = [
                pool.submit(connect_and_check, parent.agent.control, parent.link, seed + number)
                for number in range(WORKERS)
            ]
            for each in work:
                each.result(8 * DEADLINE_S)

    return run


WAYS = {
    "fork": fork,
    "threads": threads,
    "pool by fork": pool_of("fork"),
    # These inherit nothing, so that new ones would only cost time.
    "pool by spawn": pool_of("spawn", kept=True),
    "pool by forkserver": pool_of("forkserver"),
}


def main(arguments: Sequence[str] | None = None) -> int:
    """Exit code 0 when everything was right."""
    parser = argparse.ArgumentParser(prog="python -m tests.soak.processes", description=__doc__)
    parser.add_argument("--rounds", type=int, default=200, help="in all; ways and links alternate")
    parser.add_argument("--seed", type=int, default=1, help="the first seed; one a round")
    options = parser.parse_args(arguments)
    with ExitStack() as undo:
        parents = [Parent(link) for link in LINKS]
        for parent in parents:
            undo.callback(parent.close)

        def run(seed: int) -> int:
            way = list(WAYS)[seed // len(LINKS) % len(WAYS)]
            parent = parents[seed % len(LINKS)]
            began = time.monotonic()
            WAYS[way](parent, 10 * seed)
            for each in parents:
                each.check()
            print(f"{seed}: {way}, {parent.link}, {time.monotonic() - began:.1f} s", flush=True)
            return 1

        code = soak(
            options.seed, options.rounds, run, "python -m tests.soak.processes --seed {seed}"
        )
    print("calls of the parent meanwhile:", {each.link: each.calls for each in parents})
    return code


if __name__ == "__main__":
    sys.exit(main())
