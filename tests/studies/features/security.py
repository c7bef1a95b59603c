"""``security``: how well tenants are kept apart, and what PSP and TLS cost."""

from __future__ import annotations

import json
import statistics
import tempfile
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path

import numpy as np
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

import host_driver
from host_driver.emulated import EmulatedAgent, parse_emulated
from kvlane.control.tls import make_certificates
from kvlane.namespace import Namespace
from kvlane_tools.bench import workload
from kvlane_tools.bench.report import BenchResult, Better, Goal, Report, summarise
from kvlane_tools.bench.rounds import Measure, Progress, alternate, rate_gbps
from kvlane_tools.bench.workload import (
    MIB,
    UDP,
    BenchHost,
    bench_keys,
    driver_config,
    require_moved,
)
from tests.studies.data_path.transfer import GBPS
from tests.studies.features.flooder import CALL_BLOCKS, MAX_CALLERS, Flooder

NAME = "security"
GOALS_KEPT = {"4KiB": Goal(0.5)}
"""The part of its rate that a flood keeps beside real-time calls, by their size."""
GOAL_EQUAL = Goal(0.9)
GOAL_PSP = Goal(0.8)
GOAL_CONNECT = Goal(2, Better.LOWER)
_BLOCK_SIZES = {"1MiB": MIB, "4KiB": 4096}
_DEPTH = 16
_KEY_BYTES, _NONCE_BYTES, _TAG_BYTES = 16, 12, 16


@dataclass(frozen=True, slots=True)
class SecuritySize:
    """The size of each side's turn."""

    seconds: float = 0.5
    least_calls: int = 200
    """A turn goes on until it has this many latencies."""
    batches: int = 4
    repeat: int = 4
    connects: int = 7


SIZE = SecuritySize()


def run(rounds: int, progress: Progress, link: str, size: SecuritySize = SIZE) -> Report:
    """Measure fairness on ``link``, and PSP and TLS on udp."""
    report = Report()
    with ExitStack() as undo:
        target = workload.emulated_target(link, 64, MIB) + "&fairness.turns=always"
        control = undo.enter_context(closing(EmulatedAgent(parse_emulated(target)))).control
        one, other = (
            undo.enter_context(closing(Flooder(control, link, number * CALL_BLOCKS)))
            for number in (1, 2)
        )
        for name, callers in (("equal-tenants", MAX_CALLERS), ("unequal-depths", MAX_CALLERS // 4)):
            turn = partial(_rates_gbps, {one: MAX_CALLERS, other: callers}, size)
            rates = alternate(rounds, {name: turn}, progress, report)[name]
            faster = ("the faster tenant", [max(pair) for pair in rates], GOAL_EQUAL)
            slower = [min(pair) for pair in rates]
            report.results.append(summarise(f"{NAME}-{name}-{link}", GBPS, slower, *faster))
        tenant = _RealTimeTenant(control, link, size, undo)
        report.results += tenant.beside(one, rounds, progress)
    with ExitStack() as undo:
        report.results += _encryption(rounds, progress, size, undo)
    return report


@contextmanager
def _flooding(callers: Mapping[Flooder, int], rates_gbps: list[float]) -> Iterator[None]:
    """Flood the agent during the block, and then append each flooder's rate."""
    for flooder, count in callers.items():
        flooder.tell(count)
    for flooder in callers:
        flooder.answer()
    yield
    for flooder in callers:
        flooder.tell(0)
    rates_gbps += [flooder.answer() for flooder in callers]


def _rates_gbps(callers: Mapping[Flooder, int], size: SecuritySize) -> list[float]:
    rates: list[float] = []
    with _flooding(callers, rates):
        time.sleep(size.seconds)
    return rates


class _RealTimeTenant:
    """Retrieves one block at a time, without a pause."""

    def __init__(self, control: str, link: str, size: SecuritySize, undo: ExitStack) -> None:
        config = replace(driver_config(link, 1), service_class="realtime")
        dpu = host_driver.connect_sync(control, namespace=Namespace(name="chat"), config=config)
        self._dpu, self._link, self._size = undo.enter_context(dpu), link, size
        self._blocks = {
            label: (bench_keys(number, 1), dpu.alloc(nbytes).reshape(1, nbytes))
            for number, (label, nbytes) in enumerate(_BLOCK_SIZES.items())
        }
        for key, row in self._blocks.values():
            require_moved(dpu.store(key, row).statuses)

    def beside(self, flooder: Flooder, rounds: int, progress: Progress) -> Iterator[BenchResult]:
        """Yield this tenant's p99 for each block size, and the rate that the flooder keeps."""
        flood_gbps: dict[str, list[float]] = {label: [] for label in self._blocks}

        def flooded_p99_us(label: str) -> float:
            with _flooding({flooder: MAX_CALLERS}, flood_gbps[label]):
                return self._p99_us(label)

        sides: dict[str, Measure] = {
            "flood": lambda: _rates_gbps({flooder: MAX_CALLERS}, self._size)[0]
        }
        for label in self._blocks:
            sides[label] = partial(self._p99_us, label)
            sides[f"{label} in a flood"] = partial(flooded_p99_us, label)
        values = alternate(rounds, sides, progress, Report())
        for label in self._blocks:
            name, flooded = f"{NAME}-p99-{label}-{self._link}", values[f"{label} in a flood"]
            yield summarise(name, "us", flooded, "without the flood", values[label])
            name, kept = f"{NAME}-flood-beside-{label}-{self._link}", flood_gbps[label][-rounds:]
            yield summarise(
                name, GBPS, kept, "the flood alone", values["flood"], GOALS_KEPT.get(label)
            )

    def _p99_us(self, label: str) -> float:
        key, row = self._blocks[label]
        spent_s: list[float] = []
        stop_s = time.perf_counter() + self._size.seconds
        while (start_s := time.perf_counter()) < stop_s or len(spent_s) < self._size.least_calls:
            statuses = self._dpu.retrieve(key, row).statuses
            spent_s.append(time.perf_counter() - start_s)
            require_moved(statuses)
        return float(np.percentile(spent_s, 99)) * 1e6


def _encryption(
    rounds: int, progress: Progress, size: SecuritySize, undo: ExitStack
) -> list[BenchResult]:
    """Compare an agent that has TLS and PSP with one that has neither."""
    folder = Path(undo.enter_context(tempfile.TemporaryDirectory()))
    make_certificates(folder, ["127.0.0.1"], ["host"])
    options = parse_emulated(workload.emulated_target(UDP, 2 * size.batches * _DEPTH, MIB))
    tls = (f"security.tls_directory={json.dumps(str(folder / 'agent'))}",)
    plain = driver_config(UDP, _DEPTH)
    secure = replace(plain, tls_directory=str(folder / "host"), data_path="psp")
    sides: dict[str, Measure] = {"AES": partial(_aes_gbps, size.batches * size.repeat * _DEPTH)}
    for name, settings, config in (("plain", (), plain), ("secure", tls, secure)):
        control = undo.enter_context(
            closing(EmulatedAgent(replace(options, settings=settings)))
        ).control
        dpu = undo.enter_context(host_driver.connect_sync(control, config=config))
        host = BenchHost(dpu, MIB, _DEPTH)
        host.store(batches := host.new_keys(size.batches))
        sides[name] = partial(rate_gbps, partial(host.retrieve, batches, size.repeat))
        sides[f"{name} connect"] = partial(_connect_ms, control, config, size.connects)
    values = alternate(rounds, sides, progress, Report())
    pairs = zip(values["plain"], values["AES"], strict=True)
    limit = [1 / (1 / plain_gbps + 1 / aes_gbps) for plain_gbps, aes_gbps in pairs]
    psp = partial(summarise, f"{NAME}-psp-{UDP}", GBPS, values["secure"])
    without_tls = ("without TLS", values["plain connect"], GOAL_CONNECT)
    return [
        psp("1 / (1/plain + 1/AES)", limit, GOAL_PSP),
        psp("plain", values["plain"]),
        psp("AES-GCM on one core", values["AES"]),
        summarise(f"{NAME}-connect-tls", "ms", values["secure connect"], *without_tls),
    ]


def _aes_gbps(blocks: int) -> float:
    """Encrypt whole blocks, so that the time of Python's calls does not lower the limit."""
    cipher, nonce = AESGCM(bytes(_KEY_BYTES)), bytes(_NONCE_BYTES)
    source, target = workload.random_bytes(MIB).tobytes(), bytearray(MIB + _TAG_BYTES)

    def encrypt() -> int:
        for _ in range(blocks):
            cipher.encrypt_into(nonce, source, None, target)
        return blocks * MIB

    return rate_gbps(encrypt)


def _connect_ms(control: str, config: host_driver.DriverConfig, times: int) -> float:
    spent_s = []
    for _ in range(times):
        start_s = time.perf_counter()
        with host_driver.connect_sync(control, config=config):
            spent_s.append(time.perf_counter() - start_s)
    return statistics.median(spent_s) * 1000
