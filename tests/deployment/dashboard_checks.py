"""Each query of the dashboard has an answer from a real Prometheus that scrapes real agents."""

import json
import shutil
import subprocess
from contextlib import closing, suppress
from urllib.parse import urlencode
from urllib.request import urlopen

import host_driver
from kvlane_tools.bench.workload import bench_keys
from kvlane_tools.cluster.local import LocalCluster
from tests.deployment.tools import DEPLOY, PATH
from tests.support.backup.backups import run
from tests.support.waiting import wait_until

VARIABLES = {"$job": ".+", "$instance": ".+", "$__rate_interval": "1m"}
DASHBOARD = json.loads((DEPLOY / "grafana/kvlane.json").read_text())
QUERIES = [each["expr"] for panel in DASHBOARD["panels"] for each in panel.get("targets", ())]


def options_of(folder):
    directories = [folder / name for name in "abc"]
    for path in *directories, folder / "backups":
        path.mkdir(parents=True)
    settings = {"nvme.directories": ":".join(map(str, directories)), "nvme.parity": 1}
    settings |= {"nvme.capacity_bytes": "256MiB", "backup.target": folder / "backups"}
    settings |= {"metrics.listen": "127.0.0.1:0", "cluster.shared": "{copies: 2}"}
    return [f"--set={name}={value}" for name, value in settings.items()]


def test_every_query_has_an_answer(tmp_path, address):
    lacking = set(QUERIES)

    def has_answer(query):
        for name, value in VARIABLES.items():
            query = query.replace(name, value)
        with urlopen(f"http://{address}/api/v1/query?{urlencode({'query': query})}") as answer:
            return bool(json.load(answer)["data"]["result"])

    def all_are_answered():
        keys = bench_keys(len(rounds) * 100, 100)
        rounds.append(dpu.store(keys, [bytes(1 << 16)] * 100, persistent=True))
        dpu.retrieve(keys[: dpu.match(keys)], [bytearray(1 << 16) for _ in keys])
        with suppress(OSError):  # Prometheus is starting
            lacking.difference_update([*filter(has_answer, lacking)])
        return not lacking

    with closing(LocalCluster("--capacity=16MiB", "--block-bytes=64KiB")) as cluster:
        agents, rounds = cluster.add_together(options_of(tmp_path / n) for n in "12"), []
        cluster.settle()
        run(agents[0], "backup create")
        job = {"job_name": "kvlane", "static_configs": [{"targets": [a.metrics for a in agents]}]}
        config = {"global": {"scrape_interval": "1s"}, "scrape_configs": [job]}
        (tmp_path / "prometheus.yml").write_text(json.dumps(config))
        command = [shutil.which("prometheus", path=PATH), f"--web.listen-address={address}"]
        command += ["--config.file=prometheus.yml", "--storage.tsdb.path=data"]
        with (
            subprocess.Popen(command, cwd=tmp_path) as server,
            host_driver.connect_sync(agents[0].control) as dpu,
        ):
            try:
                wait_until(all_are_answered)
            finally:
                server.kill()
                print("queries without an answer:", *lacking, sep="\n")
    assert len(QUERIES) > 30
