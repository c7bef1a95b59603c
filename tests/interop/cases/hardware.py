"""The hardware backend on Linux: the contract of the verbs, a replay, limits and a failing port."""

from __future__ import annotations

import json
import os
import shutil
import sys
import time
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import numpy as np

import host_driver
from host_driver.control import ControlClient
from kvlane.errors import KvlaneError
from kvlane.transport.verbs.backends import HARDWARE_BACKENDS
from tests.interop.cases.kv import COMMAND, ON_THE_WIRE, agent_at, run_in_guest
from tests.interop.cases.nvme import shell
from tests.interop.ends import RXE, Ends
from tests.interop.report import MismatchError, Report, require

TRACE_VARIABLE = "KVLANE_TEST_TRACE"
"""Names a trace for the replay, which then takes ``KVLANE_TEST_REQUESTS`` requests of it."""
_PATIENCE_S = 120.0
_TWO_PORTS = """set -e
modprobe macvlan
sysctl -qw net.ipv4.conf.all.arp_ignore=1
for n in 1 2; do
    ip link add port$n link eth0 type macvlan
    ip addr add 192.168.77.1$n/24 dev port$n metric $n
    ip link set port$n up
    rdma link add rxe$n type rxe netdev port$n
done
"""
_AGENT = [COMMAND, "agent", "--listen=127.0.0.1:0", "--set=device.verbs=ibverbs"]
_AGENT += ["--set=store.block_bytes=64KiB", "--set=store.capacity_bytes=64MiB"]


def run(ends: Ends, report: Report) -> None:
    """All cells of this part."""
    ends.stop_emulator()
    for verbs in HARDWARE_BACKENDS:
        with report.cell("contract of the verbs", verbs, "rxe to rxe"):
            _contract(ends, verbs)
    with report.cell("replay", "ibverbs", "rxe to rxe"):
        _replay(ends)
    with report.cell("memlock limit", "ibverbs", RXE):
        limited = ["setpriv", "--bounding-set=-ipc_lock", "prlimit", f"--memlock={8 << 20}"]
        _refused(ends, [*limited, *_AGENT], "LimitMEMLOCK=infinity")
    shell(ends, _TWO_PORTS)
    try:
        with report.cell("a port fails", "ibverbs", "emulator to rxe"):
            _failover(ends)
        with report.cell("a port comes late", "ibverbs", "emulator to rxe"):
            _late_port(ends)
    finally:
        shell(ends, "for n in 1 2; do rdma link delete rxe$n; ip link delete port$n; done")


def _contract(ends: Ends, verbs: str) -> None:
    words = [sys.executable, "-m", "pytest", "-q", "-pno:xdist", "-pno:cacheprovider"]
    words += ["-pno:hypothesispytest", "tests/unit/kvlane/transport/verbs/test_verbs_contract.py"]
    status, said = run_in_guest(ends, words, {"KVLANE_TEST_VERBS": verbs})
    require(status == 0, said[-3000:])


def _replay(ends: Ends) -> None:
    requests, trace = int(os.environ.get("KVLANE_TEST_REQUESTS", 50)), []
    if TRACE_VARIABLE in os.environ:
        trace = [f"/exchange/{Path(shutil.copy(os.environ[TRACE_VARIABLE], ends.exchange)).name}"]
    with agent_at(ends, RXE, device={"verbs": "ibverbs"}) as control:
        words = [COMMAND, "replay", *trace, f"--target={control}", "--rdma-device=rxe0", "--json"]
        words += [f"--requests={requests}", "--block-bytes=4KiB"]
        status, said = run_in_guest(ends, words, {}, 10 * _PATIENCE_S)
    require(status == 0, said[-3000:])
    told = json.loads(said.splitlines()[-1])
    require((told["requests"], told["verification_errors"]) == (requests, 0), said[-3000:])


def _refused(ends: Ends, words: list[str], remedy: str) -> None:
    status, said = run_in_guest(ends, words, {})
    require(status == 2 and remedy in said, f"status {status}: {said[-1000:]!r}")


def _until(holds: Callable[[], object], otherwise: str) -> None:
    give_up_s = time.monotonic() + _PATIENCE_S
    while not holds():
        require(time.monotonic() < give_up_s, otherwise)
        time.sleep(0.1)


def _failover(ends: Ends) -> None:
    """A host keeps storing while Linux takes its port down, and then reads every block."""
    device = {"verbs": "ibverbs", "options": {"device": "rxe1,rxe2"}}
    config = host_driver.DriverConfig(device_options=ON_THE_WIRE, control_timeout_ms=30_000)
    fallback = host_driver.FallbackConfig(missed_beats=100)
    random = np.random.default_rng(1)
    keys, blocks = (random.integers(0, 256, (4096, size), np.uint8) for size in (32, 4096))
    rows: list[int] = []

    def store() -> bool:
        rows.append(row := len(rows))
        require(dpu.store(keys[row : row + 1], blocks[row : row + 1]).ok.all(), "a store failed")
        return operator.stats().store.stored == len(rows)

    try:
        with (
            agent_at(ends, RXE, device=device) as control,
            closing(ControlClient(control, 30_000)) as operator,
            host_driver.connect_sync_with_fallback(
                control, config=config, fallback=fallback
            ) as dpu,
        ):
            _until(store, "no block reached the agent")
            shell(ends, "ip link set port1 down")
            _until(store, "the host did not go on through the other port")
            require(dpu.health().outages, "the host was not on the first port")
            told = operator.stats().conditions.get("nic_port_down", "")
            require("rxe1 port 1 is DOWN" in told, f"the condition says {told!r}")
            found = dpu.retrieve(keys[rows], into := np.zeros_like(blocks[rows]))
            require(found.ok.all() and np.array_equal(into, blocks[rows]), "blocks are wrong")
            shell(ends, "ip link set port1 up")
            _until(lambda: "nic_port_down" not in operator.stats().conditions, "rxe1 stays down")
    except KvlaneError as error:
        raise MismatchError(str(error)) from error


def _late_port(ends: Ends) -> None:
    """The agent starts without its device, which then comes with its link down."""
    device = {"verbs": "ibverbs", "options": {"device": "rxe1"}}
    config = host_driver.DriverConfig(device_options=ON_THE_WIRE, control_timeout_ms=30_000)
    key, block = bytes(32), np.random.default_rng(2).integers(0, 256, 4096, np.uint8)

    def outage() -> str:
        return operator.stats().conditions.get("nic_port_down", "")

    shell(ends, "rdma link delete rxe1; ip link set port1 down")
    try:
        with (
            agent_at(ends, RXE, device=device) as control,
            closing(ControlClient(control, 30_000)) as operator,
        ):
            _until(lambda: "there is no 'rxe1'" in outage(), "no condition names the device")
            shell(ends, "rdma link add rxe1 type rxe netdev port1")
            _until(lambda: "ip link set IFACE up" in outage(), "no condition names the link")
            shell(ends, "ip link set port1 up")
            _until(lambda: not outage(), "rxe1 stays down")
            with host_driver.connect_sync(control, config=config) as dpu:
                require(dpu.store([key], [block]).ok.all(), "the store failed")
                found = dpu.retrieve([key], [into := np.zeros_like(block)])
                require(found.ok.all() and np.array_equal(into, block), "the block is wrong")
    except KvlaneError as error:
        raise MismatchError(str(error)) from error
