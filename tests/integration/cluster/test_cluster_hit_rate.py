"""A member's hit rate is the one that its hosts see."""

from __future__ import annotations

import json
from pathlib import Path

import numpy as np
from click.testing import CliRunner

from kvlane_tools.cluster.local import LocalAgent
from kvlane_tools.command_line.main import main
from tests.support.agent.metrics_page import scrape
from tests.support.cluster.clusters import cluster_of, host_of, keys_of, retrieved, store


def hit_rate(agent: LocalAgent) -> float | None:
    return json.loads(CliRunner().invoke(main, ["status", agent.control, "--json"]).stdout)[
        "hit_rate"
    ]


def test_blocks_of_other_members_are_hits(tmp_path: Path) -> None:
    theirs, ours, missing = keys_of(1, 12), keys_of(2, 2), keys_of(3, 2)
    with cluster_of(2, "--metrics=127.0.0.1:0") as cluster:
        holder, agent = cluster.agents
        with host_of(holder) as other, host_of(agent) as dpu:
            store(other, theirs)
            store(dpu, ours)
            cluster.settle()
            for part in theirs[:3], theirs[3:6]:  # a search, then a direct fetch
                assert sum(retrieved(dpu, np.vstack([part, missing[:1]]))) == 3
            assert (hit_rate(agent), hit_rate(holder)) == (6 / 8, None), "a member is no host"

            chain = np.vstack([ours, theirs[6:], missing])
            assert dpu.match(chain) == 8
            assert dpu.exist(chain[2:]).sum() == 6
            assert hit_rate(agent) == 6 / 18, "a found block is no hit until it is retrieved"
            assert sum(retrieved(dpu, chain[:8])) == 8
            assert hit_rate(agent) == 14 / 20
            (name,) = (each.namespace.name for each in dpu.stats().namespaces)

        page = scrape(agent.metrics)
        counts = [
            page.value(f"kvlane_lookup_{kind}_total", namespace=name, operation="match", tier=tier)
            for tier in ("memory", "remote")
            for kind in ("hits", "misses")
        ]
        assert counts == [2, 8, 6, 2]

        report = tmp_path / "report.html"
        words = ["--target", agent.control, "--metrics", agent.metrics, "--report", str(report)]
        done = CliRunner().invoke(main, ["replay", "--requests=2", "--block-bytes=4096", *words])
        assert done.exit_code == 0, (done.output, done.exception)
        assert ">remote<" in report.read_text()
