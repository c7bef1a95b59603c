"""``kvlane record`` writes a trace that gives the agent's hits again, and reveals no key."""

import gzip
import json
import os
import signal
import subprocess
from contextlib import closing, contextmanager

import numpy as np
import pytest

from host_driver.control import ControlClient
from kvlane.control.v1.traffic_pb2 import RecordRequest
from kvlane.errors import CapacityError, ConfigError, PermissionDeniedError
from kvlane.limits import MAX_RECORDING_S
from tests.support.agent.replays import BLOCK_BYTES, kvlane, recording, replay
from tests.support.agent.secured_agent import HOST, SecuredAgent
from tests.support.agent_process import LIMIT_S, AgentProcess, spawn
from tests.support.blocks import random_keys
from tests.support.conversations.chats import host
from tests.support.waiting import wait_until


def small_agent(blocks=600):
    return AgentProcess(f"--capacity={blocks * BLOCK_BYTES}")


def requests_in(trace):
    opened = gzip.open if trace.suffix == ".gz" else open
    with opened(trace, "rt") as lines:
        return list(map(json.loads, lines))


def test_a_recorded_replay_gives_the_same_hits_again(tmp_path):
    trace = tmp_path / "trace.jsonl"
    with small_agent() as agent, recording(agent, trace) as messages:
        first = replay(agent, "--requests=150", "--concurrency=1")
    with small_agent() as agent:
        second = replay(agent, trace, "--concurrency=1")
    names = "requests", "blocks_asked", "blocks_hit", "unbounded_hits", "blocks_evicted"
    assert [second[name] for name in names] == [first[name] for name in names]
    assert 0 < first["blocks_hit"] < first["unbounded_hits"]
    assert second["remarks"] == [] or "requests a second" in second["remarks"][0]
    assert messages[1].startswith("Recorded 150 requests")
    assert requests_in(trace)[-1]["block_bytes"] == BLOCK_BYTES
    assert kvlane(*messages[-1].split()[2:], "--policies=lru").output


@pytest.mark.slow
def test_plan_reads_a_recording_under_every_suffix(tmp_path):
    keys, suffixes = random_keys(50), (".jsonl", ".gz", ".GZ", ".zst", ".xz", ".bz2")
    with small_agent() as agent, host(agent) as dpu:
        for suffix in suffixes:
            trace = tmp_path / f"trace{suffix}"
            with recording(agent, trace) as messages:
                dpu.match(keys)
            assert kvlane(*messages[-1].split()[2:], "--policies=lru").exit_code == 0
            assert trace.read_bytes().startswith(b"{") == (suffix == ".jsonl")


@pytest.mark.slow
def test_prompts_beyond_one_command_are_recorded_whole(tmp_path):
    source, trace = tmp_path / "source.jsonl", tmp_path / "trace.jsonl.gz"
    lengths = 1500, 1024, 2600, 10, 3100, 1025, 2600
    rows = [{"timestamp": 0, "input_length": 16 * n, "hash_ids": [*range(n)]} for n in lengths]
    source.write_text("\n".join(map(json.dumps, rows)))
    with small_agent(4000) as agent, recording(agent, trace):
        first = replay(agent, source, "--concurrency=1")
    recorded = requests_in(trace)
    assert tuple(len(each["hash_ids"]) for each in recorded) == lengths
    assert recorded[0]["input_length"] == 16 * 1500
    with small_agent(4000) as agent:
        assert replay(agent, trace)["blocks_hit"] == first["blocks_hit"]


@pytest.mark.slow
def test_a_trace_has_one_tenants_lookups_and_ids_of_its_own(tmp_path):
    keys, traces = random_keys(50), [tmp_path / "1.jsonl", tmp_path / "2.jsonl"]
    with small_agent() as agent, host(agent, "a/model") as ours, host(agent, "ab") as theirs:
        for trace in traces:
            with recording(agent, trace, "--tenant=a"):
                ours.match(keys)
                theirs.match(keys)
                ours.exist(keys[:9])
    (whole, part), (again, _) = map(requests_in, traces)
    mooncake = {"timestamp", "input_length", "output_length", "hash_ids"}
    assert set(whole) == {*mooncake, "block_tokens", "block_bytes", "kvlane_recording"}
    assert part["hash_ids"] == whole["hash_ids"][:9]
    assert not set(whole["hash_ids"]) & {*again["hash_ids"], *keys.view(np.uint64).ravel().tolist()}


@pytest.mark.slow
def test_ctrl_c_keeps_the_lookups_that_are_still_on_their_way(tmp_path):
    keys, trace = random_keys(1000), tmp_path / "trace.jsonl"
    with small_agent() as agent, host(agent) as dpu, recording(agent, trace, is_stopped=True):
        for _ in range(100):
            dpu.match(keys)
    assert len(requests_in(trace)) == 100


@contextmanager
def recorder(agent, trace, on_hangup):
    """A running ``kvlane record`` whose messages nobody reads any more."""
    former = signal.signal(signal.SIGHUP, on_hangup)
    try:
        process = spawn(
            "record", str(trace), agent.control, module="kvlane_tools.command_line.main"
        )
    finally:
        signal.signal(signal.SIGHUP, former)
    with process:
        try:
            assert process.stderr.readline().startswith("Recording")
            process.stderr.close()
            yield process
        finally:
            process.kill()


@pytest.mark.slow
@pytest.mark.parametrize("name", ["trace.jsonl", "trace.jsonl.gz"])
def test_a_closed_terminal_ends_a_recording_and_keeps_it(name, tmp_path):
    """The kernel and the shell each send SIGHUP, and systemd adds SIGTERM."""
    keys, trace = random_keys(100), tmp_path / name
    with (
        small_agent() as agent,
        host(agent) as dpu,
        recorder(agent, trace, signal.SIG_DFL) as process,
    ):
        agent_pid = agent.process.pid
        for _ in range(50):
            dpu.match(keys)
        os.kill(agent_pid, signal.SIGSTOP)  # the recorder cannot end before the last signal
        try:
            for number in signal.SIGHUP, signal.SIGHUP, signal.SIGTERM, signal.SIGHUP:
                process.send_signal(number)
        finally:
            os.kill(agent_pid, signal.SIGCONT)
        assert process.wait(LIMIT_S) == 0
    assert len(requests_in(trace)) == 50


@pytest.mark.slow
def test_a_recording_under_nohup_outlasts_its_terminal(tmp_path):
    trace = tmp_path / "trace.jsonl"
    with (
        small_agent() as agent,
        host(agent) as dpu,
        recorder(agent, trace, signal.SIG_IGN) as process,
    ):
        process.send_signal(signal.SIGHUP)
        with pytest.raises(subprocess.TimeoutExpired):
            process.wait(1)
        dpu.match(random_keys(3))
        process.terminate()
        assert process.wait(LIMIT_S) == 0
    assert len(requests_in(trace)) == 1


@pytest.mark.slow
def test_a_recording_ends_at_its_limits_and_replaces_no_file(tmp_path):
    trace = tmp_path / "trace.jsonl"
    with small_agent() as agent:
        idle = kvlane("record", trace, agent.control, "--duration-s=0.1", exit_code=1)
        assert "Recorded 0 requests" in idle.stderr
        assert not trace.exists()
        with recording(agent, trace, "--max-bytes=4KiB") as messages:
            replay(agent, "--requests=50")
        assert "The recording has ended at --max-bytes." in messages
        assert 0 < trace.stat().st_size <= 4096
        assert requests_in(trace)
        assert "exists already" in kvlane("record", trace, agent.control, exit_code=2).stderr


@pytest.mark.slow
def test_a_reader_that_stalls_loses_lookups_and_delays_no_host():
    keys = random_keys(1024)
    with (
        small_agent() as agent,
        host(agent) as dpu,
        closing(ControlClient(agent.control)) as client,
    ):
        responses = client.record(RecordRequest(duration_ms=600_000))
        next(responses)
        for _ in range(6000):  # more than the ring and gRPC's buffers hold
            assert dpu.match(keys) == 0
        assert any(each.lost_lookups for each in responses)


@pytest.mark.slow
def test_one_administrator_records_at_a_time_and_is_audited(tmp_path):
    request = RecordRequest(duration_ms=600_000, tenant="ann")
    with SecuredAgent(tmp_path) as agent, agent.client("ann") as ann, agent.client("root") as other:
        with pytest.raises(PermissionDeniedError, match="administer"):
            next(ann.record(request))
        with pytest.raises(ConfigError, match="out of range"):
            next(other.record(RecordRequest(duration_ms=1000 * MAX_RECORDING_S + 1)))
        with agent.client("root") as root:
            next(held := root.record(request))
            with pytest.raises(CapacityError, match="recorded already"):
                next(other.record(request))
            del held
        agent.await_record(identity=f"{HOST}root", action="Record", target="ann", outcome="ok")

        def is_free():
            try:
                return list(other.record(RecordRequest(duration_ms=1)))
            except CapacityError:
                return False

        wait_until(is_free)
