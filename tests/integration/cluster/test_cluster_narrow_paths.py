"""A path that silently drops large packets either carries the directory, or is a condition."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

import host_driver
from host_driver import DriverConfig, KeyStatus
from tests.support.cluster.clusters import (
    cluster_of,
    conditions_of,
    keys_of,
    store,
    wait_for_cause,
)
from tests.support.networks.network_namespaces import cable, run_ip
from tests.support.repository import ROOT
from tests.support.waiting import wait_until

KEYS = keys_of(1, 250)
TCP = DriverConfig(transports="tcp")


def use_a_narrow_path(other_host: str, mtu_bytes: int) -> None:
    """This runs in the narrow node's network namespace."""
    with cluster_of(0, "--trust=10.77.0.0/24", "--set=cluster.network=local") as cluster:
        run_ip("link", "set", "wire", "mtu", str(mtu_bytes))
        narrow = cluster.add(host="10.77.0.1")
        wide = cluster.add(host="10.77.0.2", prefix=["ip", "netns", "exec", other_host])
        if mtu_bytes < 1280:
            wait_for_cause(wide, "cluster_port_blocked", "in datagrams of 1232 bytes")
            return
        cluster.settle()
        with (
            host_driver.connect_sync(narrow.control, config=TCP) as reader,
            host_driver.connect_sync(wide.control, config=TCP) as writer,
        ):
            store(writer, KEYS)
            wait_until(lambda: reader.match(KEYS) == len(KEYS))
            cluster.settle()
            assert set(writer.delete(KEYS).tolist()) == {KeyStatus.OK}
        assert not conditions_of(narrow) | conditions_of(wide)


@pytest.mark.slow
@pytest.mark.parametrize("mtu_bytes", [1280, 1100])
def test_a_narrow_path_carries_the_directory_or_is_a_condition(mtu_bytes: int) -> None:
    with cable(1500) as (one, other):
        call = f"use_a_narrow_path{other.name, mtu_bytes}"
        program = f"from tests.integration.cluster.{Path(__file__).stem} import *; {call}"
        inside = ["ip", "netns", "exec", one.name]
        subprocess.run([*inside, sys.executable, "-c", program], cwd=ROOT, check=True)
