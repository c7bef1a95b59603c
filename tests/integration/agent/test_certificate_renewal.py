"""Real agents with the certificates of an authority that has an intermediate."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from prometheus_client.parser import text_string_to_metric_families

from dpu_agent.security.cluster_key_file import add_key
from host_driver.cluster import ClusterClient
from host_driver.control import ControlClient
from tests.support.agent.certificates import (
    SERVER,
    authority,
    contents,
    key_usage,
    leaf,
    write_directory,
)
from tests.support.agent_process import AgentProcess
from tests.support.waiting import PATIENCE_S, wait_until

MIDDLE = authority(authority(), name="middle")
GOOD = contents([MIDDLE], leaf(MIDDLE))


def member(folder: Path, name: str, files: list[bytes], *arguments: str) -> AgentProcess:
    if not (folder / "keys").exists():
        add_key(folder / "keys")
    settings = {
        "security.tls_directory": write_directory(folder / name, files),
        "cluster.listen": "127.0.0.1:0",
        "cluster.key_file": folder / "keys",
        "store.capacity_bytes": 1 << 20,
        "store.block_bytes": 8192,
        "data.workers": 1,
    }
    return AgentProcess(*(f"--set={key}={value}" for key, value in settings.items()), *arguments)


def stats_of(agent: AgentProcess, host: Path) -> Any:
    with closing(ControlClient(agent.control, 1000 * PATIENCE_S, host)) as client:
        return client.stats()


@pytest.mark.slow
def test_an_unusable_renewal_is_named_and_the_old_files_serve_on(tmp_path: Path) -> None:
    host = write_directory(tmp_path / "host", GOOD)
    renewals = {
        "not in ca.pem": leaf(authority()),
        "for clientAuth": leaf(MIDDLE, x509.ExtendedKeyUsage([SERVER])),
        "secp521r1": leaf(MIDDLE, key=ec.generate_private_key(ec.SECP521R1())),
        "of gRPC": leaf(MIDDLE, key_usage("key_agreement")),
    }
    marked = [pem.decode().encode("utf-8-sig") for pem in GOOD]
    with member(tmp_path, "first", GOOD) as first, member(tmp_path, "second", marked) as second:
        ours, other = (ClusterClient(each.control, 30_000, host) for each in (first, second))
        for renewal in renewals.values():
            write_directory(tmp_path / "first", contents([MIDDLE], renewal))
            with ThreadPoolExecutor(24) as pool:  # more handshakes than gRPC has threads
                assert all(pool.map(lambda _: stats_of(first, host).uptime_ms, range(24)))
            assert ours.join([other.view().address])
            assert other.join([ours.view().address])
        log = first.end()[2]
    assert [cause for cause in renewals if cause not in log] == []


def expiry_of(agent: AgentProcess) -> float:
    with closing(HTTPConnection(agent.metrics, timeout=PATIENCE_S)) as connection:
        connection.request("GET", "/metrics")
        page = text_string_to_metric_families(connection.getresponse().read().decode())
    (found,) = (each for each in page if each.name == "kvlane_certificate_expiry_timestamp_seconds")
    return found.samples[0].value


@pytest.mark.slow
def test_conditions_and_the_metric_follow_the_files(tmp_path: Path) -> None:
    host = write_directory(tmp_path / "host", GOOD)
    ending = authority(MIDDLE, name="ending", days=(-300, 3))

    def conditions() -> dict[str, str]:
        found = stats_of(agent, host).conditions
        return {name: found[name] for name in found if name.startswith("certificate")}

    files = contents([MIDDLE], leaf(ending), ending)
    with member(tmp_path, "agent", files, "--metrics=127.0.0.1:0") as agent:
        write_directory(tmp_path / "agent", contents([MIDDLE], leaf(ending)))
        wait_until(lambda: "add the intermediates" in conditions().get("certificate_refused", ""))
        assert "'CN=ending' expires at" in conditions()["certificate_expires"]
        assert expiry_of(agent) == ending.certificate.not_valid_after_utc.timestamp()
        write_directory(tmp_path / "agent", GOOD)
        wait_until(lambda: not conditions())
        assert expiry_of(agent) == MIDDLE.certificate.not_valid_after_utc.timestamp()
