"""A script follows the recommended size while the load rises fourfold and falls again.

``python -m tests.soak.elastic --chart FILE``. Hosts know one address, and use default deadlines.
"""

from __future__ import annotations

import argparse
import itertools
import json
import sys
import tempfile
import threading
import time
from collections import Counter, deque
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path
from random import Random

import numpy as np

import host_driver
from dpu_agent.base.report.line_chart import Chart, Line, as_svg
from host_driver.cluster import ClusterClient
from kvlane_tools.cluster.local import LocalCluster
from kvlane_tools.replay.payload import fill, verify
from tests.support.cluster.clusters import keys_of

HOSTS, LEAST, MOST = 12, 3, 6
BLOCK_BYTES, CHAIN, RECENT_CHAINS, PERSISTENT_EVERY = 65536, 8, 12, 150
SHARED = {"copies": 2, "target_evicted_age_s": 62, "scaling_window_s": 15}
OPTIONS = (
    f"--block-bytes={BLOCK_BYTES}",
    "--capacity=8MiB",
    "--nvme-capacity=128MiB",
    "--nvme-segment=4MiB",
    f"--set=cluster.shared={json.dumps(SHARED)}",
)


class Load:
    """Each request reads one of its host's recent chains, and stores a new one."""

    def __init__(self, target: str) -> None:
        self.requests_per_s, self.stop = 0.0, threading.Event()
        self.counts, self.longest_s, self.kept = Counter(), 0.0, []
        self._target, self._seeds = target, itertools.count()

    def run(self, number: int) -> None:
        rng, recent = Random(number), deque(maxlen=RECENT_CHAINS)
        with host_driver.connect_sync(self._target) as dpu:
            while not self.stop.wait(rng.uniform(0.5, 1.5) * HOSTS / self.requests_per_s):
                try:
                    self._request(dpu, rng.choice(recent) if recent else None, recent)
                except host_driver.errors.KvlaneError as error:
                    self.counts["failed calls"] += 1
                    print(f"a call has failed: {error}", file=sys.stderr)
            self.counts["moves"] += dpu.health().moves

    def _request(self, dpu: host_driver.SyncDpu, old: np.ndarray | None, recent: deque) -> None:
        blocks = np.zeros((CHAIN, BLOCK_BYTES), np.uint8)
        if old is not None:
            self.counts["asked"] += CHAIN
            if found := self._timed(dpu.match, old):
                came = self._timed(dpu.retrieve, old[:found], blocks[:found]).ok
                self.counts["hits"] += int(came.sum())
                self.counts["wrong"] += came.any() and verify(
                    blocks[:found][came], old[:found][came]
                )
        fill(blocks, keys := keys_of(seed := next(self._seeds), CHAIN))
        persistent = seed % PERSISTENT_EVERY == 0
        stored = self._timed(dpu.store, keys, blocks, persistent=persistent)
        self.kept += [keys[stored.ok]] * persistent
        recent.append(keys)

    def _timed(self, call, *arguments, **options):
        began_s = time.monotonic()
        result = call(*arguments, **options)
        self.longest_s, self.counts["calls"] = (
            max(self.longest_s, time.monotonic() - began_s),
            self.counts["calls"] + 1,
        )
        return result


def follow(cluster: LocalCluster, folder: Path) -> None:
    """Do once what KEDA and a StatefulSet would: the newest member leaves first."""
    running = cluster.running()
    wanted = min(
        max(LEAST, *(int(each.figures()["recommended_members"]) for each in running)), MOST
    )
    if wanted != len(running):
        print(f"from {len(running)} to {wanted} members", flush=True)
    if wanted > len(running):
        cluster.add_together(
            [f"--nvme={tempfile.mkdtemp(dir=folder)}"] for _ in range(wanted - len(running))
        )
    elif wanted < len(running):
        done = ClusterClient(running[-1].control).drain(leaves=True)
        assert not done.left_persistent_blocks
        running[-1].process.terminate()
        assert running[-1].process.wait() == 0


def count_lost(target: str, kept: list[np.ndarray]) -> int:
    lost = 0
    with host_driver.connect_sync(target) as dpu:
        for keys in filter(len, kept):
            dpu.retrieve(keys, blocks := np.zeros((len(keys), BLOCK_BYTES), np.uint8))
            lost += verify(blocks, keys)
    return lost


def chart_of(rows: list[tuple[float, ...]]) -> Chart:
    """Load and members are percent of their highest value, so that all share one axis."""
    seconds, load, members, asked, hits = np.array(rows).T
    rate = np.convolve(np.diff(hits, prepend=0), np.ones(5), "same") / np.convolve(
        np.diff(asked, prepend=0), np.ones(5), "same"
    ).clip(1)
    series = {
        f"load, of {load.max():g} requests/s": load / load.max(),
        f"members, of {MOST}": members / MOST,
        "hit rate": rate,
    }
    lines = [
        Line(name, list(zip(seconds.tolist(), (100 * values).tolist(), strict=True)))
        for name, values in series.items()
    ]
    return Chart("A cluster follows its recommendation", "seconds", "%", lines)


def run(options: argparse.Namespace, cluster: LocalCluster, folder: Path) -> bool:
    cluster.add_together([f"--nvme={tempfile.mkdtemp(dir=folder)}"] for _ in range(LEAST))
    cluster.settle()
    load, rows, began_s = Load(f"cluster://{cluster.agents[0].control}"), [], time.monotonic()
    load.requests_per_s = options.requests_per_s

    def record() -> None:
        while not load.stop.wait(1):
            facts = (
                load.requests_per_s,
                len(cluster.running()),
                load.counts["asked"],
                load.counts["hits"],
            )
            rows.append((time.monotonic() - began_s, *facts))

    with ThreadPoolExecutor(HOSTS + 1) as threads:
        works = [threads.submit(record), *(threads.submit(load.run, n) for n in range(HOSTS))]
        try:
            for factor, least_s, members in ((1, 20, LEAST), (4, 60, MOST), (1, 0, LEAST)):
                load.requests_per_s, phase_s = factor * options.requests_per_s, time.monotonic()
                while (passed_s := time.monotonic() - phase_s) < options.most_s:
                    follow(cluster, folder)
                    if passed_s > least_s and len(cluster.running()) == members:
                        break
                    time.sleep(1)
            time.sleep(5)
        finally:
            load.stop.set()
    for work in works:
        work.result()
    cluster.settle()
    sizes = [size for size, _ in itertools.groupby(row[2] for row in rows)]
    lost, kept = count_lost(cluster.agents[0].control, load.kept), sum(map(len, load.kept))
    facts = {"members": sizes, "longest call s": round(load.longest_s, 2), **load.counts}
    print(json.dumps(facts | {"persistent blocks": kept, "lost": lost}, default=int))
    if options.chart:
        options.chart.write_text(as_svg(chart_of(rows)))
    is_whole = not (lost or load.counts["failed calls"] or load.counts["wrong"])
    return is_whole and max(sizes) == MOST and sizes[-1] == LEAST


if __name__ == "__main__":
    parser = argparse.ArgumentParser(prog="python -m tests.soak.elastic", description=__doc__)
    parser.add_argument("--chart", type=Path, metavar="FILE", help="write an SVG file")
    parser.add_argument("--requests-per-s", type=float, default=5, help="the low load")
    parser.add_argument("--most-s", type=float, default=300, help="the limit of each phase")
    with tempfile.TemporaryDirectory() as name, closing(LocalCluster(*OPTIONS)) as local:
        sys.exit(0 if run(parser.parse_args(), local, Path(name)) else 1)
