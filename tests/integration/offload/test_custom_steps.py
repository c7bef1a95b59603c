"""Custom steps run as jobs, in pipelines and on stored blocks; a bad one harms only its call."""

import asyncio
import os
import re
import subprocess
import sys
from contextlib import contextmanager

import numpy as np
import pytest

import host_driver
from host_driver import DriverConfig, KeyStatus, Namespace, Step
from kvlane.errors import ConfigError, OverQuotaError, PermissionDeniedError
from kvlane.limits import MAX_APPLIED_KEYS, MAX_HUNG_TENANTS, MAX_STEP_ARGUMENT_BYTES
from tests.support.agent.metrics_page import scrape
from tests.support.agent.secured_agent import HOST, POLICY, SecuredAgent
from tests.support.agent_process import AgentProcess
from tests.support.cluster.clusters import cluster_of
from tests.support.offload import trial_steps
from tests.support.offload.pipelines import AES, KeyPlace
from tests.support.offload.trial_steps import SETTING, flip, moody, picky, spin, total, total_of
from tests.support.repository import ROOT
from tests.support.waiting import wait_until

OK, FAILED = KeyStatus.OK, KeyStatus.STEP_FAILED
LINKS = {"shm": ["--link=pcie"], "tcp": [], "udp": ["--link=udp"]}


def connect(agent, name="a", **driver):
    config = DriverConfig(staging_bytes=4 << 20, **driver)
    return host_driver.connect_sync(agent.control, namespace=Namespace(name=name), config=config)


@contextmanager
def connected(*options, **driver):
    with AgentProcess(*options) as agent, connect(agent, **driver) as dpu:
        yield dpu


def stored(dpu, lengths, **options):
    keys, blocks = [os.urandom(32) for _ in lengths], [os.urandom(each) for each in lengths]
    assert dpu.store(keys, blocks, **options).ok.all()
    return keys, blocks


def totals(dpu, keys, arguments=b""):
    result = dpu.apply(total.step(arguments), keys)
    assert result.ok.all(), result
    return [*map(bytes, result.outputs)]


def awaited_condition(dpu, name):
    wait_until(lambda: name in dpu.stats().conditions)
    return dpu.stats().conditions[name]


def files_in(folder):
    return f"--set=nvme.directories={folder}", "--set=nvme.capacity_bytes=64MiB"


@pytest.mark.parametrize("transport", ["shm", "tcp", pytest.param("udp", marks=pytest.mark.slow)])
def test_a_step_runs_on_stored_blocks_of_any_length_and_number(transport):
    with connected(SETTING, *LINKS[transport], transports=transport) as dpu:
        keys, blocks = stored(dpu, [1 << 20, *range(1, 2 * MAX_APPLIED_KEYS + 9)])
        for arguments in b"", b"\7", os.urandom(MAX_STEP_ARGUMENT_BYTES):
            assert totals(dpu, keys, arguments) == [total_of(each, arguments) for each in blocks]
        asked, into = [keys[0], bytes(32), keys[9]], [bytearray(n) for n in (1 << 20, 1, 8)]
        result = dpu.apply(Step("flip@1"), asked, into)
        assert [*result.statuses] == [OK, KeyStatus.NOT_FOUND, KeyStatus.BAD_LENGTH]
        assert [*map(bytes, result.outputs)] == [blocks[0][::-1], b"", b""]
        assert not dpu.stats().conditions


def test_the_asyncio_client_applies_steps_and_runs_jobs():
    async def run(target):
        config = DriverConfig(verify_checksums=True)
        async with await host_driver.connect(target, config=config) as dpu:
            await dpu.store([key := bytes(32)], [b"abc"])
            calls = dpu.apply(total.step(b"\1"), [key]), dpu.offload(flip.step(), [b"abc"])
            return [bytes(each.outputs[0]) for each in await asyncio.gather(*calls)]

    with AgentProcess(SETTING) as agent:
        assert asyncio.run(run(agent.control)) == [total_of(b"abc\1"), b"cba"]


@pytest.mark.parametrize("is_offered", [True, False])
def test_a_job_mixes_custom_and_built_in_steps_at_the_agent_or_the_host(is_offered):
    with connected(*[SETTING] * is_offered) as dpu:
        packed = dpu.offload([flip.step(), Step("zstd")], [b"ab" * 999, b""])
        undoing = [Step("zstd", undo=True), flip.step(undo=True)]
        result = dpu.offload(undoing, packed.outputs, [bytearray(1998), bytearray(1)])
        assert [*map(bytes, result.outputs)] == [b"ab" * 999, b""]
        assert [*packed.on_host, *result.on_host] == [not is_offered] * 4
        assert dpu.offload(moody.step(), [b"raise"]).statuses == [FAILED]


def test_a_call_names_a_step_that_nobody_has():
    with connected(SETTING) as dpu:
        with pytest.raises(ConfigError, match="lacks the step total@2"):
            dpu.apply(Step("total@2"), [bytes(32)], [bytearray(8)])
        with pytest.raises(ConfigError, match="only the name of total@2"):
            dpu.offload(Step("total@2"), [b"a"], [bytearray(8)])
        with pytest.raises(ConfigError, match="takes a custom step"):
            dpu.apply(Step("zstd"), [bytes(32)])
        with pytest.raises(ConfigError, match="size is unknown"):
            dpu.apply(flip.step(), [bytes(32)])
        with pytest.raises(ConfigError, match="arguments have"):
            dpu.apply(total.step(bytes(MAX_STEP_ARGUMENT_BYTES + 1)), [bytes(32)])


def test_a_bad_step_fails_only_its_blocks_and_is_a_condition():
    moods = [b"fine", b"raise", b"exit", b"write", b"none", b"float", b"long", b"minus", b"good"]
    wanted = [OK, *[FAILED] * 7, OK]
    with AgentProcess(SETTING, "--set=metrics.listen=127.0.0.1:0") as agent, connect(agent) as dpu:
        keys = [each.ljust(32) for each in moods]
        assert dpu.store(keys, moods).ok.all()
        assert [*dpu.apply(moody.step(), keys, np.zeros((9, 8), np.uint8)).statuses] == wanted
        assert [*dpu.offload(moody.step(), moods).statuses] == wanted
        with connect(agent, "b", pipeline="moody@1") as piped:
            assert [*piped.store([key[::-1] for key in keys], moods).statuses] == wanted
        assert [dpu.get(key) for key in keys] == moods
        cause = awaited_condition(dpu, "step_failed")
        assert "moody@1 has raised KeyError" in cause
        assert "secret" not in cause
        page = scrape(agent.metrics)
        assert page.value("kvlane_step_calls_total", step="moody@1", outcome="failed") == 21
        assert page.value("kvlane_step_calls_total", step="moody@1", outcome="ok") == 6


@pytest.mark.parametrize("transport", ["shm", "tcp"])
def test_rows_of_one_array_get_their_own_outputs_and_no_other_bytes(transport):
    blocks = [b"\2abc", b"\11a", b"\1abcdefg", None, b"\3abc", b"\0", b"\2xyz", b"\4abc", b"\1"]
    keys = [bytes([number]) * 32 for number in range(len(blocks))]
    with AgentProcess(SETTING, *LINKS[transport]) as agent, connect(agent) as dpu:
        assert dpu.offload(flip.step(), [b"\xee" * 4096] * 16).ok.all()  # soils the workspaces
        with connect(agent, pipeline="zstd") as piped:
            assert piped.store(keys[6:7], blocks[6:7]).ok.all()
        for key, block in zip(keys, blocks, strict=True):
            assert block is None or dpu.store([key], [block]).ok.all()
        result = dpu.apply(picky.step(), keys, into := np.zeros((len(keys), 8), np.uint8))
        assert [*result.statuses] == [OK, FAILED, OK, KeyStatus.NOT_FOUND, OK, FAILED, OK, OK, OK]
        wanted = [b"\2a", b"", b"\1", b"", b"\3ab", b"", b"\2x", b"\4abc", b"\1"]
        assert [row.tobytes().rstrip(b"\0") for row in into] == wanted
        assert [*map(bytes, result.outputs)] == wanted


@pytest.mark.slow
def test_a_step_that_hangs_is_off_until_it_returns(tmp_path):
    hanging = moody.step(os.fsencode(release := tmp_path / "release"))
    with connected(SETTING) as dpu:
        keys, blocks = stored(dpu, [100])
        assert [*dpu.offload(hanging, [b"fine", b"hang", b"late"]).statuses] == [OK, FAILED, FAILED]
        assert "moody@1" in awaited_condition(dpu, "step_hung")
        assert dpu.offload(moody.step(), [b"fine"]).statuses == [FAILED]
        assert totals(dpu, keys) == [total_of(blocks[0])]
        release.touch()
        wait_until(lambda: "step_hung" not in dpu.stats().conditions)
        assert dpu.offload(moody.step(), [b"fine"]).ok.all()


@pytest.mark.slow
def test_a_hang_spares_other_tenants_until_several_have_one(tmp_path):
    hanging = moody.step(os.fsencode(release := tmp_path / "release"))
    with AgentProcess(SETTING) as agent, connect(agent, "b", pipeline="moody@1") as other:
        keys, blocks = stored(other, [100])
        for number in range(MAX_HUNG_TENANTS):
            assert other.get(keys[0]) == blocks[0]
            stored(other, [100])
            with connect(agent, f"t{number}/x") as dpu, connect(agent, f"t{number}/y") as sibling:
                assert dpu.offload(hanging, [b"hang"]).statuses == [FAILED]
                assert sibling.offload(moody.step(), [b"fine"]).statuses == [FAILED]
        assert other.retrieve(keys, [bytearray(100)]).statuses == [FAILED]
        release.touch()
        wait_until(lambda: other.retrieve(keys, [bytearray(100)]).ok.all())


@pytest.mark.slow
@pytest.mark.parametrize("count", [1, 3])
def test_a_compiled_step_that_never_ends_stops_neither_other_calls_nor_the_agents_end(count):
    with AgentProcess(SETTING) as agent:
        with connect(agent) as dpu:
            keys = [key := bytes(32), *(bytes([number]) * 32 for number in range(1, count))]
            assert dpu.store(keys, [b"\1"] * count).ok.all()
            assert [*dpu.apply(spin.step(), keys).statuses] == [FAILED] * count
            assert totals(dpu, [key]) == [total_of(b"\1")]
            assert dpu.delete([key]) == [OK]
        assert agent.end()[0] == 0


@pytest.mark.slow
def test_blocks_of_a_pipeline_are_kept_while_their_step_is_missing_or_broken(tmp_path):
    (tmp_path / "files").mkdir()
    options = *KeyPlace(tmp_path).agent_options, *files_in(tmp_path / "files")

    def steps(*names):
        return "--set=offload.steps=" + ",".join(f"{trial_steps.__name__}:{e}" for e in names)

    with connected(*options, SETTING, f"--set=tenants.a={{pipeline: 'flip@1,zstd,{AES}'}}") as dpu:
        assert dpu.pipeline == f"flip@1,zstd,{AES}"
        keys, blocks = stored(dpu, [1, 5000, 300_000], persistent=True)
        assert totals(dpu, keys) == [*map(total_of, blocks)]
        root_key = dpu.root_key
    for name, status, condition in (
        ("newer_flip", KeyStatus.UNSUPPORTED, "step_missing"),
        ("broken_flip", FAILED, "step_failed"),
    ):
        with connected(*options, steps(name, "total")) as dpu:
            assert {*dpu.retrieve(keys, [*map(bytearray, blocks)]).statuses} == {status}
            assert {*dpu.apply(total.step(), keys).statuses} == {status}
            assert "flip@1" in awaited_condition(dpu, condition)
    with connected(*options, steps("flip", "newer_flip"), pipeline="flip@2") as dpu:
        assert [dpu.get(key) for key in keys] == blocks
        assert dpu.root_key != root_key


@pytest.mark.slow
def test_a_step_runs_on_more_blocks_of_a_full_ssd_tier_than_memory_holds(tmp_path):
    with connected(SETTING, "--capacity=4MiB", "--block-bytes=256KiB", *files_in(tmp_path)) as dpu:
        wait_until(
            lambda: stored(dpu, [1 << 18] * 8) and dpu.stats().device_counters["nvme_evicted"]
        )
        keys, blocks = stored(dpu, [1 << 18] * 64)
        assert totals(dpu, keys) == [*map(total_of, blocks)]


@pytest.mark.slow
def test_a_step_runs_on_another_nodes_blocks():
    with (
        cluster_of(2, SETTING, "--block-bytes=2MiB", "--capacity=32MiB") as cluster,
        connect(cluster.agents[0], pipeline="flip@1") as first,
        connect(cluster.agents[1]) as second,
    ):
        keys, blocks = stored(first, [1 << 20] * 20 + [7, 70_000])
        wait_until(lambda: second.exist(keys).all())
        assert totals(second, keys) == [*map(total_of, blocks)]


@pytest.mark.slow
def test_a_step_keeps_to_permissions_and_tenants(tmp_path):
    with SecuredAgent(tmp_path, SETTING) as agent:
        rule = f"  - identities: [{HOST}eve]\n    namespaces: [ann, eve]\n    operations: [%s]\n"
        with agent.connect("ann") as ann:
            keys, blocks = stored(ann, [99])
        agent.change_policy(POLICY + rule % "write")
        with agent.connect("eve", "ann") as eve, pytest.raises(PermissionDeniedError):
            totals(eve, keys)
        agent.change_policy(POLICY + rule % "read")
        with agent.connect("eve", "ann") as eve, agent.connect("eve") as stranger:
            assert totals(eve, keys) == [total_of(blocks[0])]
            assert stranger.apply(total.step(), keys).statuses == [KeyStatus.NOT_FOUND]


@pytest.mark.slow
def test_a_steps_time_counts_against_the_tenants_cores():
    quota = "--set=tenants.a={offload_cores: 0.000001}", "--set=fairness.max_wait_ms=0"
    with connected(SETTING, *quota) as dpu:
        keys, _ = stored(dpu, [1 << 20])
        with pytest.raises(OverQuotaError):
            wait_until(lambda: not totals(dpu, keys))


def require_passing_tests(folder):
    words = sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider"
    ended = subprocess.run(words, cwd=folder, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stdout


@pytest.mark.slow
def test_the_example_project_passes_its_tests():
    require_passing_tests(ROOT / "examples/custom_step")


@pytest.mark.slow
def test_the_manuals_step_passes_its_test(tmp_path):
    page = (ROOT / "docs/custom-steps.md").read_text()
    for name, code in re.findall(r"this as `(\S+)`.*?```python\n(.*?)```", page, re.DOTALL):
        (tmp_path / name).write_text(code)
    require_passing_tests(tmp_path)
