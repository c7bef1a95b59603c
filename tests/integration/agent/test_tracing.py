"""A call's way from driver to tier arrives at a collector as one trace."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest
from opentelemetry.sdk.trace import TracerProvider, sampling

import host_driver
from host_driver import DriverConfig
from kvlane.errors import ConfigError
from tests.support.agent_process import AgentProcess
from tests.support.cluster.clusters import keys_of, retrieved, store
from tests.support.repository import run_python
from tests.support.waiting import wait_until


@pytest.fixture
def collector(monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[str, list[Any]]]:
    monkeypatch.setenv("OTEL_BSP_SCHEDULE_DELAY", "20")
    monkeypatch.setenv("OTEL_EXPORTER_OTLP_TRACES_COMPRESSION", "none")
    monkeypatch.delenv("OTEL_SDK_DISABLED", raising=False)
    spans = []

    class Receiver(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            assert self.path == "/v1/traces"
            body = self.rfile.read(int(self.headers["Content-Length"]))
            for each in ExportTraceServiceRequest.FromString(body).resource_spans:
                spans.extend(each.scope_spans[0].spans)
            self.send_response(200)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Receiver) as server:
        threading.Thread(target=server.serve_forever, args=(0.02,)).start()
        yield f"http://127.0.0.1:{server.server_port}", spans
        server.shutdown()


def test_a_retrieve_from_files_is_one_trace(collector: Any, tmp_path: Path) -> None:
    url, spans = collector
    options = (
        "--capacity=128KiB",
        "--block-bytes=16KiB",
        f"--nvme={tmp_path}",
        "--nvme-segment=1MiB",
        "--nvme-capacity=16MiB",
    )
    config = DriverConfig(tracing_endpoint=url, tracing_ratio=0)
    program = TracerProvider(sampling.ALWAYS_ON).get_tracer("program")
    with (
        AgentProcess(*options, f"--set=tracing.endpoint={url}") as agent,
        host_driver.connect_sync(agent.control, config=config) as dpu,
    ):
        for seed in range(30):
            store(dpu, keys_of(seed, 1), persistent=True)
        with program.start_as_current_span("request") as request:
            assert all(retrieved(dpu, keys_of(0, 1)))
        dpu.match(keys_of(0, 1))
        wait_until(lambda: {"RETRIEVE", "kvlane.retrieve"} <= {each.name for each in spans})
    own = request.get_span_context()
    names = {each.span_id: each.name for each in spans} | {
        own.span_id.to_bytes(8, "big"): "request"
    }
    assert {each.trace_id for each in spans} == {own.trace_id.to_bytes(16, "big")}
    assert {each.name: names[each.parent_span_id] for each in spans}.items() >= {
        "kvlane.retrieve": "request",
        "RETRIEVE": "kvlane.retrieve",
        **dict.fromkeys(("awaiting promotion", "writing", "responding"), "RETRIEVE"),
    }.items()
    (command,) = (each for each in spans if each.name == "RETRIEVE")
    assert {a.key: a.value.string_value for a in command.attributes}["kvlane.tier"] == "nvme"


@pytest.mark.slow
async def test_a_share_of_calls_is_traced_also_if_the_agent_traces_none(collector: Any) -> None:
    url, spans = collector
    config = DriverConfig(tracing_endpoint=url, tracing_ratio=0.25)
    async with await host_driver.connect("emulated:", config=config) as dpu:
        for count in range(1, 13):
            assert await dpu.match(keys_of(0, count)) == 0
        wait_until(lambda: len(spans) >= 3)
    assert [each.attributes[0].value.int_value for each in spans] == [4, 8, 12]


@pytest.mark.slow
def test_a_call_that_leaves_the_short_path_counts_once(collector: Any) -> None:
    url, spans = collector
    config = DriverConfig(tracing_endpoint=url, tracing_ratio=0.25)
    unregistered = np.zeros((2, 1, 64), np.uint8)
    with host_driver.connect_sync("emulated:", config=config) as dpu:
        for _ in range(12):
            assert dpu.checksum(*unregistered, algorithm="sha256").ok.all()
        for _ in range(4):
            dpu.match(keys_of(0, 1))
        wait_until(lambda: any(each.name == "kvlane.match" for each in spans))
    assert [each.name for each in spans] == ["kvlane.offload"] * 3 + ["kvlane.match"]


@pytest.mark.parametrize("wrong", [{"tracing_endpoint": "host:4317"}, {"tracing_ratio": 2}])
def test_a_wrong_setting_is_refused(wrong: dict) -> None:
    with pytest.raises(ConfigError):
        DriverConfig(**wrong)


_SEEDED = """
import random, numpy, host_driver
random.seed(0)
numpy.random.seed(0)
config = host_driver.DriverConfig(tracing_endpoint={url!r}, tracing_ratio=1)
with host_driver.connect_sync({target!r}, config=config) as dpu:
    dpu.exist([bytes(32)])
assert random.random() == random.Random(0).random()
assert numpy.random.random() == numpy.random.RandomState(0).random()
"""


@pytest.mark.slow
def test_seeded_programs_get_other_ids_and_keep_their_numbers(
    collector: Any, tmp_path: Path
) -> None:
    url, spans = collector
    with AgentProcess("--capacity=1MiB", "--block-bytes=16KiB") as agent:
        for _ in range(2):
            done = run_python(["-c", _SEEDED.format(url=url, target=agent.control)], cwd=tmp_path)
            assert done.returncode == 0, done.stderr
    wait_until(lambda: sum(each.name == "kvlane.exist" for each in spans) == 2)
    calls = [each for each in spans if each.name == "kvlane.exist"]
    assert len({each.trace_id for each in calls}) == len({each.span_id for each in calls}) == 2
