"""Claims about the agent itself: long contexts, latency, and compression."""

from __future__ import annotations

import json
import statistics
import tempfile
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from pathlib import Path

import numpy as np

import host_driver
from host_driver.emulated import EmulatedAgent, parse_emulated
from kvlane.base.text.saved_files import read_text
from kvlane.errors import ConfigError
from kvlane.limits import DEFAULT_QUEUE_DEPTH
from kvlane_tools.bench.gains.claims import (
    MEASURED,
    MODELLED,
    GainClaim,
    GainsInputs,
    not_run,
    verdict,
)
from kvlane_tools.bench.rounds import median_us, rate_gbps
from kvlane_tools.bench.workload import (
    LINKS,
    MIB,
    PCIE,
    UDP,
    BenchHost,
    driver_config,
    emulated_target,
    random_bytes,
)
from kvlane_tools.fabric.playing import FabricRun
from kvlane_tools.fabric.scenario import read_scenario

_BLOCK_TOKENS, _SMALL_BYTES, _CALLS = 256, 4096, 2000
_LEAST_CAPACITY_BYTES = 256 * MIB


@contextmanager
def _agent_on(files: str, capacity_bytes: int) -> Iterator[host_driver.SyncDpu]:
    settings = f"link={PCIE}&capacity={capacity_bytes}&nvme.capacity_bytes={4 * capacity_bytes}"
    with (
        closing(EmulatedAgent(parse_emulated(f"emulated:?{settings}&nvme={files}"))) as agent,
        host_driver.connect_sync(
            agent.control,
            namespace=host_driver.Namespace(block_tokens=_BLOCK_TOKENS),
            config=driver_config(PCIE, DEFAULT_QUEUE_DEPTH),
        ) as dpu,
    ):
        yield dpu


def _context(tokens: int, row_bytes: int) -> tuple[bool, str]:
    """Store a conversation, restart its agent, read it and fork it."""
    rows = random_bytes(tokens * row_bytes).reshape(tokens, row_bytes)
    capacity_bytes = _LEAST_CAPACITY_BYTES + rows.nbytes // 2 // MIB * MIB
    with tempfile.TemporaryDirectory(prefix="kvlane-bench-") as files:
        with _agent_on(files, capacity_bytes) as dpu:
            chat, began_s = dpu.conversation("long"), time.perf_counter()
            chat.append(np.arange(tokens), rows)
            chat.commit()
            stored_s = time.perf_counter() - began_s
        with _agent_on(files, capacity_bytes) as dpu:
            began_s = time.perf_counter()
            got = (chat := dpu.conversation("long")).read()
            read_s = time.perf_counter()
            fork = chat.fork("long/fork")
            forked_ms = 1e3 * (time.perf_counter() - read_s)
            is_whole = fork.length == tokens and np.array_equal(got.rows, rows)
    times = f"stored in {stored_s:.2f} s, resumed in {read_s - began_s:.2f} s"
    return is_whole, f"{tokens:,}: {times}, forked in {forked_ms:.0f} ms" + ", damaged" * (
        not is_whole
    )


def long_contexts(inputs: GainsInputs) -> GainClaim:
    """Try a context of the inputs' length, and one ten times as long."""
    tried = [_context(times * inputs.context_tokens, inputs.row_bytes) for times in (1, 10)]
    return GainClaim(
        "contexts of 100,000 tokens; ten times longer ones",
        verdict(*(is_whole for is_whole, _ in tried), is_decided=inputs.context_tokens >= 100_000),
        "; ".join(text for _, text in tried),
        MEASURED,
        f"a conversation of {inputs.row_bytes:,} bytes a token, resumed from files after a restart",
    )


@contextmanager
def _stocked(link: str, block_bytes: int, depth: int) -> Iterator[BenchHost]:
    target = emulated_target(link, 8 * depth, block_bytes)
    with host_driver.connect_sync(target, config=driver_config(link, DEFAULT_QUEUE_DEPTH)) as dpu:
        host = BenchHost(dpu, block_bytes, depth)
        host.store(host.new_keys(4))
        yield host


def software_gbps(rounds: int) -> float:
    """Measure a RETRIEVE of large blocks on the link whose transport runs on the processors."""
    with _stocked(UDP, MIB, 16) as host:
        keys = host.stored_keys(64)
        return statistics.median(rate_gbps(lambda: host.retrieve(keys, 4)) for _ in range(rounds))


def _access_us(link: str) -> float:
    with _stocked(link, _SMALL_BYTES, 1) as host:
        keys = host.stored_keys(1)
        return median_us(lambda: host.retrieve(keys, 1), _CALLS)


def access_times() -> list[GainClaim]:
    """Time a RETRIEVE of one small block on each link, and its round trip on modelled wires."""
    claimed, times_us = "access within 5 us", {link: _access_us(link) for link in LINKS}
    flow = {"flow": {"source": "h0", "target": "h1", "flow_bytes": _SMALL_BYTES}}
    wires_us = 1e3 * FabricRun(read_scenario("incast", {"traffic": [flow]})).flow_times_ms()[0]
    found = ", ".join(f"{link} {spent_us:.1f} us" for link, spent_us in times_us.items())
    holds = verdict(*(spent_us <= 5 for spent_us in times_us.values()))
    return [
        GainClaim(claimed, holds, found, MEASURED, "one RETRIEVE of 4 KiB from Python"),
        GainClaim(
            claimed,
            verdict(wires_us + times_us[PCIE] <= 5),
            f"{wires_us:.1f} us on the wires, {wires_us + times_us[PCIE]:.1f} us with the "
            f"software of the pcie link",
            MODELLED,
            "a round trip with 4 KiB through one switch; 100 Gb/s and 1 us on each link",
        ),
    ]


def compression(path: str) -> GainClaim:
    """Report the step that saves most at 99.2 %, or else the most accurate one."""
    claimed = "82 % less storage at 99.2 %"
    if not path:
        return not_run(claimed, "name the output of kvlane codec compare --json as codec_figures")
    try:
        rows = json.loads(read_text(Path(path)))
        best = max(rows, key=lambda row: (min(row["equal_tokens"], 0.992), row["saved"]))
        return GainClaim(
            claimed,
            verdict(best["saved"] >= 0.82 and best["equal_tokens"] >= 0.992),
            f"{best['step']} saves {best['saved']:.1%} at {best['equal_tokens']:.2%} equal tokens",
            MEASURED,
            f"kvlane codec compare: {best['tokens']:,} tokens after {best['contexts']} contexts",
        )
    except (OSError, ValueError, LookupError, TypeError, RecursionError) as error:
        raise ConfigError(
            f"codec_figures {path!r} is unusable ({type(error).__name__}: {error}); name a file "
            f"with the output of kvlane codec compare --json"
        ) from None
