"""Shared settings come from a real etcd: a rebuilt one, and one with TLS and passwords."""

from __future__ import annotations

import json
import zipfile
from pathlib import Path

import grpc
import pytest
from aetcd import rpc
from click.testing import CliRunner

from dpu_agent.cluster.transport.etcd import EtcdClient, require_etcd_client
from dpu_agent.config.cluster import ClusterConfig
from kvlane.base.settings.config import load_mapping
from kvlane.control.tls import make_certificates
from kvlane.errors import ConfigError
from kvlane_tools.command_line.main import main
from tests.support.cluster.clusters import (
    PATIENT,
    cluster_of,
    command,
    conditions_of,
    wait_for_cause,
)
from tests.support.cluster.etcd_server import etcd
from tests.support.waiting import wait_until

KEY, PATIENCE = b"/kvlane/settings", {"timeout": 60, "wait_for_ready": True}
PASSWORD = "c0rrect hörse"


def put(channel: grpc.Channel, replicas: int) -> None:
    document = json.dumps(PATIENT | {"replicas": replicas}).encode()  # as 0.2.0 named it
    rpc.KVStub(channel).Put(rpc.PutRequest(key=KEY, value=document), **PATIENCE)


def test_a_rebuilt_etcd_is_followed_at_the_same_revision(tmp_path: Path, address: str) -> None:
    with etcd(tmp_path / "new") as channel:
        put(channel, replicas=4)
    with cluster_of(1, f"--set=cluster.etcd={address}") as cluster:

        def settings() -> tuple[int, int]:
            shown = command(cluster.agents[0], "status", "--json")
            return shown["settings_revision"], shown["settings"]["directory_replicas"]

        with etcd(tmp_path / "old", f"http://{address}") as channel:
            put(channel, replicas=3)
            wait_until(lambda: settings() == (2, 3))
        with etcd(tmp_path / "new", f"http://{address}"):
            wait_until(lambda: settings() == (2, 4))


def require_passwords(channel: grpc.Channel) -> None:
    auth = rpc.AuthStub(channel)
    auth.UserAdd(rpc.AuthUserAddRequest(name="root", password=PASSWORD), **PATIENCE)
    auth.RoleAdd(rpc.AuthRoleAddRequest(name="root"), **PATIENCE)
    auth.UserGrantRole(rpc.AuthUserGrantRoleRequest(user="root", role="root"), **PATIENCE)
    auth.AuthEnable(rpc.AuthEnableRequest(), **PATIENCE)


@pytest.mark.slow
def test_etcd_with_tls_and_a_password_is_followed_and_the_password_stays_secret(
    tmp_path: Path, address: str
) -> None:
    make_certificates(tmp_path, ["127.0.0.1"], ["client"])
    server, secret = tmp_path / "agent", tmp_path / "secret"
    secret.write_text(f"{PASSWORD} but wrong\n")
    tls = f"--cert-file={server}/cert.pem", f"--key-file={server}/key.pem", "--client-cert-auth"
    tls += (f"--trusted-ca-file={server}/ca.pem", "--bcrypt-cost=4")
    settings = {"etcd": address, "etcd_user": "root", "etcd_password_file": str(secret)}
    settings["etcd_tls_directory"] = str(tmp_path / "client")
    with etcd(tmp_path / "data", f"https://{address}", options=tls) as channel:
        put(channel, replicas=3)
        require_passwords(channel)
        with cluster_of(1, *(f"--set=cluster.{n}={v}" for n, v in settings.items())) as cluster:
            (agent,) = cluster.agents
            wait_for_cause(agent, "etcd_failed", "invalid user ID or password")
            secret.write_text(f"{PASSWORD}\r\n", "utf-8-sig")
            wait_until(lambda: not conditions_of(agent))
            assert command(agent, "status", "--json")["settings"]["directory_replicas"] == 3

            settings |= {"listen": "127.0.0.1:0", "key_file": str(cluster.key_file)}
            (path := tmp_path / "agent.yaml").write_text(json.dumps({"cluster": settings}))
            shown = CliRunner().invoke(main, ["config", "show", "--config", str(path)]).output
            words = [agent.control, f"--config={path}", f"--log={agent.log}"]
            CliRunner().invoke(main, ["support-bundle", *words, f"--output={tmp_path}/all.zip"])
            with zipfile.ZipFile(tmp_path / "all.zip") as bundle:
                parts = [bundle.read(name).decode() for name in bundle.namelist()]
            assert "etcd_user: root" in shown
            assert not [
                text for text in (shown, agent.log.read_text(), *parts) if "c0rrect" in text
            ]


@pytest.mark.parametrize(
    ("settings", "told"),
    [
        ({"etcd": "root:c0rrect@etcd:2379"}, "write host:port"),
        ({"etcd": "c0rrect@etcd:2379"}, "write host:port"),
        ({"etcd_user": "root:c0rrect"}, "put the password into etcd_password_file"),
        ({"etcd_user": "root"}, "set both"),
        ({"etcd_user": "root", "etcd_password_file": "c0rrect"}, "cannot be read"),
        ({"etcd_user": "root", "etcd_password_file": "ca.pem"}, "write only the password"),
        ({"etcd_tls_directory": "."}, "ca.pem cannot be used"),
        ({"etcd_tls_directory": "absent"}, "ca.pem cannot be read"),
        ({"etcd": [], "etcd_tls_directory": "."}, "name its servers"),
    ],
)
def test_unusable_access_is_refused_without_showing_a_password(
    settings: dict, told: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("ca.pem").write_text("c0rrect\nc0rrect\n")
    usual = {"listen": "127.0.0.1:0", "key_file": "keys", "etcd": "127.0.0.1:2379"}
    with pytest.raises(ConfigError, match=told) as caught:
        require_etcd_client(load_mapping(ClusterConfig, usual | settings))
    assert "c0rrect" not in str(caught.value)


async def test_a_head_moves_to_another_key_whole_or_not_at_all(tmp_path, address):
    with etcd(tmp_path, f"http://{address}") as channel:
        put = rpc.KVStub(channel).Put
        for key in b"old", b"taken":
            put(rpc.PutRequest(key=key, value=key), timeout=60, wait_for_ready=True)
        client = EtcdClient(ClusterConfig(etcd=(address,)))
        old = revision, _ = await client.get(b"old")
        assert not await client.move(b"old", revision, b"taken", b"head")
        assert not await client.move(b"old", revision + 1, b"new", b"head")
        assert (await client.get(b"old"), await client.get(b"new")) == (old, (0, b""))
        assert await client.move(b"old", revision, b"new", b"head")
        assert (await client.get(b"old"), (await client.get(b"new"))[1]) == ((0, b""), b"head")
