"""A program that tries each port of an agent as a user would, and prints the outcomes as JSON.

Its argument is a JSON object with the agent's addresses, a TLS directory and the gRPC methods. An
outcome is "served", or "refused: " with the text that the caller was told, or another error.
"""

import json
import sys
import urllib.error
import urllib.request
from functools import partial

import grpc

import host_driver
from host_driver.connection.channel import open_channel
from kvlane.errors import KvlaneError, PermissionDeniedError
from kvlane.events.reader import EventReader
from kvlane_tools.nvme_host import NvmeHost, NvmeStatusError, Status
from tests.support.waiting import PATIENCE_S, wait_until

SERVED, REFUSED = "served", "refused: "
HEALTH = "/grpc.health.v1.Health/Check"


def call(target, tls_directory, method):
    """A malformed request passes the authorisation, and then changes nothing."""
    with open_channel(target, tls_directory) as channel:
        try:
            list(channel.stream_stream(method)(iter([b"\xff"]), timeout=PATIENCE_S))
        except grpc.RpcError as error:
            if error.code() in (grpc.StatusCode.PERMISSION_DENIED, grpc.StatusCode.UNAVAILABLE):
                raise PermissionDeniedError(error.details()) from None
            if error.code() == grpc.StatusCode.DEADLINE_EXCEEDED:
                raise


def move_block(target, tls_directory, transport):
    config = host_driver.DriverConfig(
        transports=transport, tls_directory=tls_directory, control_timeout_ms=60_000
    )
    with host_driver.connect_sync(target, config=config) as dpu:
        assert dpu.store([bytes(32)], [b"block"]).ok.all()
        assert dpu.get(bytes(32)) == b"block"


def fetch_page(address, accept):
    request = urllib.request.Request(f"http://{address}/", headers={"Accept": accept})
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as page:
            assert b"kvlane" in page.read()
    except urllib.error.HTTPError as error:
        if error.code != 403:
            raise
        raise PermissionDeniedError(error.read().decode()) from None


def follow_events(endpoint):
    with EventReader(endpoint) as reader:
        wait_until(lambda: reader.update(0.05) or reader.blocks.wanted)


def replay_events(endpoint):
    """A reader that subscribes at the replay's port hears only that port's refusal."""
    with EventReader(endpoint, endpoint) as reader:
        wait_until(lambda: reader.update(0.05) or reader.is_complete)


def use_nvme(address):
    try:
        with NvmeHost(address) as host:
            host.store(b"k", b"value")
            assert host.retrieve(b"k") == (b"value", 5)
    except NvmeStatusError as error:
        if error.status != Status.INVALID_HOST:
            raise
        raise PermissionDeniedError(str(error)) from None


def outcome_of(attempt):
    try:
        attempt()
    except PermissionDeniedError as error:
        return REFUSED + str(error)
    except KvlaneError as error:
        return f"{type(error).__name__}: {error}"
    return SERVED


def visit(ports, tls_directory, methods, wanted):
    control = ports["control.listen"], tls_directory
    attempts = {method: partial(call, *control, method) for method in methods}
    attempts |= {name: partial(move_block, *control, name) for name in ("shm", "tcp", "udp")}
    attempts |= {
        "probes": partial(call, ports["control.health_listen"], "", HEALTH),
        "metrics": partial(fetch_page, ports["metrics.listen"], "*/*"),
        "dashboard": partial(fetch_page, ports["metrics.listen"], "application/xhtml+xml"),
        "events": partial(follow_events, ports["events.endpoint"]),
        "replay": partial(replay_events, ports["events.replay_endpoint"]),
        "nvme/tcp": partial(use_nvme, ports["nvmeof.listen"][0]),
        "nvme/rdma": partial(use_nvme, ports["nvmeof.listen"][1]),
    }
    return {name: outcome_of(attempts[name]) for name in wanted}


if __name__ == "__main__":
    print(json.dumps(visit(**json.loads(sys.argv[1]))))
