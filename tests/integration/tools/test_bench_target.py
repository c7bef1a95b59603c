"""``kvlane bench --target`` measures an agent, and leaves its blocks and figures as they were."""

import json
import os
import shlex
import signal
import subprocess
import sys
from contextlib import ExitStack, closing

import numpy as np
import pytest
from click.testing import CliRunner

import host_driver
from host_driver.control import ControlClient
from kvlane.control.v1.bench_pb2 import BENCH_MOVE_TO_SSD
from kvlane.errors import CapacityError
from kvlane_tools.bench.lab_agents import AGENT_PORT, launch_agent
from kvlane_tools.bench.target import trial
from kvlane_tools.bench.target.results import Limit, Work, limit_of
from kvlane_tools.command_line.main import main
from tests.support.agent.metrics_page import scrape
from tests.support.agent.secured_agent import HOST, POLICY, SecuredAgent
from tests.support.agent_process import AgentProcess
from tests.support.backup.backups import blocks_of, disks, keys_of
from tests.support.cluster import clusters
from tests.support.conversations.chats import host
from tests.support.networks.network_layouts import new_lab
from tests.support.offload.pipelines import AES, KeyPlace
from tests.support.waiting import wait_until

BENCH = sys.executable, "-m", main.callback.__module__, "bench"
SIZES = "--block-bytes=16KiB", "--block-bytes=256KiB"
OF_USERS = "lookup", "hit_ratio", "miss_cause", "saved_tokens", "duration", "stored_bytes_total"


@pytest.fixture(autouse=True)
def short_rounds(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(trial, "_ROUNDS", 1)
    monkeypatch.setattr(trial, "_ROUND_S", 0.05)
    monkeypatch.setattr(trial, "_MOST_PROCESSES", 2)


def bench(agent, *words, exit_code=0, answer=None):
    """Return the report, or the output of a failure."""
    words = ["bench", f"--target={agent.control}", "--output=report.json", *words]
    result = CliRunner().invoke(main, words, input=answer)
    assert result.exit_code == exit_code, (result.output, result.exception)
    if exit_code:
        return " ".join(result.output.split())
    with open("report.json") as report:
        return json.load(report)


def stats(agent):
    with closing(ControlClient(agent.control, 60_000)) as control:
        return control.stats()


def use(agent, count):
    with host(agent, "shop") as dpu:
        keys, blocks = keys_of(range(count)), blocks_of(range(count))
        for at in range(0, count, 16):
            dpu.match(keys[at : at + 16])
            dpu.store(keys[at : at + 16], blocks[at : at + 16])
        dpu.retrieve(keys[-16:], blocks[-16:])
        return dpu.exist(keys)


def found(agent, count):
    with host(agent, "shop") as dpu:
        return dpu.exist(keys_of(range(count)))


def figures_of_users(agent):
    samples = scrape(agent.metrics).samples
    return {key: value for key, value in samples.items() if any(e in key[0] for e in OF_USERS)}


@pytest.mark.parametrize(
    "transport", ["shm", *(pytest.param(e, marks=pytest.mark.slow) for e in ("tcp", "udp"))]
)
def test_a_run_has_all_rows_and_leaves_blocks_and_figures_alone(tmp_path, transport):
    options = "--capacity=32MiB", "--set=metrics.listen=127.0.0.1:0", *disks(tmp_path / "disks")
    with AgentProcess(*options, f"--set=device.transports={transport}") as agent:
        assert use(agent, 256).all()
        before, figures = stats(agent), figures_of_users(agent)
        report = bench(agent, *SIZES)
        after = stats(agent)
        assert (after.traffic, after.hit_curve) == (before.traffic, before.hit_curve)
        assert figures_of_users(agent) == figures != {}
        assert (after.store.blocks, after.store.bytes) == (before.store.blocks, before.store.bytes)
        assert after.device_counters["nvme_blocks"] <= 256  # an idle SSD takes copies
        assert not after.conditions
        assert after.namespaces == before.namespaces
        assert not after.store.evicted
        assert found(agent, 256).all()
    rows = [(row["block_bytes"] >> 10, row["work"]) for row in report["rows"]]
    assert rows == [(kib, work) for kib in (16, 256) for work in Work]
    for row in report["rows"]:
        assert 0 < row["median_us"] <= row["p99_us"]
        assert [rate["processes"] for rate in row["rates"] if rate["gb_per_s"]] == [1, 2]
    assert report["verified_bytes"]
    assert report["transport"] == transport
    for machine in report["host"], report["agent"]:
        assert machine["page_bytes"] == os.sysconf("SC_PAGE_SIZE")
        assert {"cards", "rdma_core", "link_mbit_per_s"} <= machine.keys()
    assert "127.0.0.1" not in json.dumps(report)


@pytest.mark.slow
def test_rounds_on_ssd_push_out_no_block_of_a_tier_that_they_write_several_times(tmp_path):
    with AgentProcess("--capacity=32MiB", *disks(tmp_path / "disks")) as agent:
        use(agent, 500)
        assert agent.end()[0] == 0
    with AgentProcess("--capacity=32MiB", *disks(tmp_path / "disks")) as agent:
        assert found(agent, 500).all()
        bench(agent, *(f"--block-bytes={kib}KiB" for kib in (32, 64, 128, 256, 512, 768)))
        assert stats(agent).device_counters["nvme_written_bytes"] > 64 << 20
        assert found(agent, 500).all()


@pytest.mark.slow
def test_a_full_agent_is_measured_only_with_consent():
    with AgentProcess("--capacity=16MiB") as agent:
        had = use(agent, 600)
        assert "2.0 MiB of its memory" in bench(agent, *SIZES, exit_code=1, answer="n\n")
        assert (found(agent, 600) == had).all()
        assert bench(agent, *SIZES, "--yes")["verified_bytes"]
        assert stats(agent).store.blocks == found(agent, 600).sum() >= 0.8 * had.sum()


@pytest.mark.slow
def test_a_run_on_full_tiers_spares_persistent_blocks_and_leaves_none_of_its_own(tmp_path):
    with AgentProcess("--capacity=16MiB", *disks(tmp_path / "disks")) as agent:
        keys, blocks = keys_of(range(16), "kept"), blocks_of(range(16))
        with host(agent, "bank") as dpu:
            assert dpu.store(keys, blocks, persistent=True).ok.all()
        use(agent, 2500)
        assert "of its SSD tier" in bench(agent, SIZES[1], exit_code=1, answer="n\n")
        assert len(bench(agent, SIZES[1], "--yes")["rows"]) == len(Work)
        with host(agent, "bank") as dpu:
            assert [dpu.get(key) for key in keys] == [*map(bytes, blocks)]
        assert agent.end()[0] == 0
    with AgentProcess("--capacity=16MiB", *disks(tmp_path / "disks")) as agent:
        assert stats(agent).device_counters["nvme_blocks"] == found(agent, 2500).sum() + len(keys)


@pytest.mark.slow
@pytest.mark.parametrize("pipeline", [f"zstd,{AES}", "int8"])
def test_a_run_takes_a_tenants_pipeline_and_quota(tmp_path, pipeline):
    tenant = f"--set=tenants.shop={{pipeline: '{pipeline}', gb_per_s: 0.02}}"
    with AgentProcess("--capacity=32MiB", tenant, *KeyPlace(tmp_path).agent_options) as agent:
        report = bench(agent, SIZES[1], "--tenant=shop")
        assert not stats(agent).store.blocks
    assert report["pipeline"] == pipeline
    assert report["verified_bytes"]
    assert all(Limit.QUOTA in rate["uses"] for row in report["rows"] for rate in row["rates"])


@pytest.mark.slow
def test_a_run_under_a_policy_needs_an_administrator_with_the_namespace(tmp_path):
    with SecuredAgent(tmp_path, "--set=store.capacity_bytes=8MiB") as agent:
        as_ann = f"--tls-directory={tmp_path / 'ann'}", "--tenant=ann"
        assert "administer" in bench(agent, *as_ann, exit_code=2)
        agent.change_policy(POLICY + f"  - identities: [{HOST}ann]\n    operations: [administer]\n")
        assert {row["block_bytes"] for row in bench(agent, *as_ann)["rows"]} == {4096}


@pytest.mark.slow
def test_a_trusted_host_behind_a_slow_hop_is_told_of_the_wire(tmp_path):
    with new_lab() as lab, ExitStack() as undo:
        server, host = lab.servers[0], lab.host
        for port in server.router_interface, host.router_interface:
            lab.router.run(f"tc qdisc add dev {port} root tbf rate 100mbit burst 70kb limit 1mb")
        options = f"--listen={server.ipv4}:{AGENT_PORT}", f"--trust={host.ipv4}", "--capacity=32MiB"
        undo.enter_context(closing(launch_agent(server, "agent", *options))).wait_ready()
        host.run(shlex.join([*BENCH, f"--target={server.ipv4}:{AGENT_PORT}", SIZES[1]]))
    (path,) = tmp_path.glob("kvlane-bench-*.json")
    rows = json.loads(path.read_text())["rows"]
    assert {rate["limit"] for row in rows for rate in row["rates"]} == {Limit.WIRE}


@pytest.mark.slow
def test_a_run_in_a_cluster_notes_no_deletion_and_leaves_no_block(tmp_path):
    with clusters.cluster_of(0, clusters.shared(copies=2)) as cluster:
        nodes = [cluster.add(*clusters.files_in(tmp_path / each)) for each in "ab"]
        cluster.settle()
        assert bench(nodes[0])["verified_bytes"]
        assert not any(stats(each).store.blocks for each in nodes)
        assert not any(stats(each).commands.get("DELETE") for each in nodes)


@pytest.mark.slow
@pytest.mark.parametrize("ending", [signal.SIGINT, signal.SIGKILL])
def test_an_interrupted_run_leaves_no_block_and_no_session(tmp_path, ending):
    with AgentProcess("--capacity=64MiB") as agent:
        words = *BENCH, f"--target={agent.control}"
        with subprocess.Popen(words, stderr=subprocess.PIPE, text=True) as running:
            wait_until(lambda: (now := stats(agent)).sessions > 1 and now.store.blocks)
            running.send_signal(ending)
            assert "Traceback" not in running.stderr.read()
        wait_until(lambda: not (now := stats(agent)).sessions and not now.store.blocks)
        assert not [*tmp_path.glob("*.json")]
        assert bench(agent, SIZES[1])["rows"]


@pytest.mark.slow
@pytest.mark.parametrize("crashes", [False, True])
def test_an_agent_that_ends_during_a_run_keeps_none_of_its_blocks(tmp_path, crashes):
    options = "--capacity=32MiB", *disks(tmp_path / "disks")
    with AgentProcess(*options) as agent, closing(ControlClient(agent.control, 60_000)) as control:
        namespace = next(held := control.hold_bench("bank")).namespace
        with pytest.raises(CapacityError, match="another benchmark"):
            next(control.hold_bench("shop"))
        with host(agent, namespace) as dpu:
            assert dpu.store(keys_of(range(9)), blocks_of(range(9))).ok.all()
        if crashes:
            control.step_bench(BENCH_MOVE_TO_SSD, 1)
        with host(agent, "shop") as dpu:  # this syncs the files
            assert dpu.store([bytes(32)], [b"kept"], persistent=True).ok.all()
        if crashes:
            agent.process.kill()
        agent.end()
        held.close()
    with AgentProcess(*options) as agent:
        assert stats(agent).device_counters["nvme_blocks"] == 1


@pytest.mark.slow
@pytest.mark.parametrize("pipeline", ["", "int8"])
def test_a_changed_block_fails_the_verification(pipeline):
    with AgentProcess("--capacity=32MiB") as agent:
        mover = trial.mover.Mover(agent.control, "shop", 1 << 20, pipeline=pipeline)
        with mover.dpu:
            mover.shape(4, 4096)
            mover.store(2, 60)
            assert mover.verify() == 8 * 4096
            mover._sources[0][3, 64:] = np.uint8(0)
            with pytest.raises(host_driver.errors.TransferError, match="come back changed"):
                mover.verify()


@pytest.mark.parametrize(
    ("uses", "awaited", "limit"),
    [
        ({Limit.HOST: 0.95, Limit.AGENT: 0.8}, Limit.WIRE, Limit.HOST),
        ({Limit.HOST: 0.3, Limit.AGENT: 0.9}, Limit.SSD, Limit.AGENT),
        ({Limit.HOST: 0.3, Limit.AGENT: 0.4}, Limit.SSD, Limit.SSD),
        ({Limit.HOST: 0.3, Limit.AGENT: 0.4}, None, Limit.AGENT),
        ({Limit.AGENT: 1, Limit.WIRE: 0.93}, Limit.SSD, Limit.WIRE),
        ({Limit.AGENT: 0.9, Limit.WIRE: 2.5}, Limit.WIRE, Limit.AGENT),
        ({Limit.AGENT: 0.1, Limit.QUOTA: 1.3}, Limit.WIRE, Limit.QUOTA),
    ],
)
def test_the_limit_is_the_saturated_part_or_that_for_which_all_wait(uses, awaited, limit):
    assert limit_of(uses, awaited) == limit


@pytest.mark.parametrize(
    ("words", "said"),
    [
        (["--block-bytes=100"], "multiples of 256"),
        (["--block-bytes=1GiB"], "to 64MiB"),
        (["--yes", "ceiling"], "leave the COMMAND out"),
        (["--output=."], "is a directory"),
        (["--output=lost/report.json"], "cannot be written"),
        ([f"--output={__file__}"], "name a new file"),
    ],
)
def test_bad_options_are_refused_before_the_agent_is_called(words, said):
    result = CliRunner().invoke(main, ["bench", "--target=127.0.0.1:1", *words])
    assert result.exit_code == 2
    assert said in " ".join(result.output.split())
