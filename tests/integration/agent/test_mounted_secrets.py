"""Every secret can come from a volume as Kubernetes and systemd's LoadCredential make it."""

from __future__ import annotations

import os
import stat
from pathlib import Path
from types import SimpleNamespace

import pytest

from dpu_agent.security.audit_keys import make_key_pair
from dpu_agent.security.cluster_key_file import add_key
from host_driver import DriverConfig, connect_sync
from kvlane.control.tls import make_certificates
from kvlane.errors import ConfigError
from tests.support.agent_process import AgentProcess
from tests.support.cluster.clusters import keys_of
from tests.support.offload.pipelines import AES, BLOCK, KeyPlace, decoded, encoded


def mount(volume: Path, *files: Path) -> Path:
    """Lay files out as the kubelet does: links into a hidden directory, which is swapped."""
    (content := volume / f"..{len(list(volume.glob('..*')))}").mkdir(parents=True)
    volume.chmod(0o755)
    for file in files:
        (content / file.name).write_bytes(file.read_bytes())
        (content / file.name).chmod(0o440)
        if not (volume / file.name).is_symlink():
            (volume / file.name).symlink_to(f"..data/{file.name}")
    (volume / "..data_tmp").symlink_to(content.name)
    (volume / "..data_tmp").replace(volume / "..data")
    volume.chmod(0o555)
    return volume


def test_an_agent_and_a_host_take_all_secrets_from_volumes(tmp_path: Path) -> None:
    place, volume = KeyPlace(tmp_path), tmp_path / "volume"
    make_certificates(tmp_path, ["127.0.0.1"], ["host"])
    make_key_pair(tmp_path / "audit.key")
    add_key(tmp_path / "cluster.keys")
    others = [tmp_path / "audit.key", tmp_path / "cluster.keys", *(tmp_path / "agent").iterdir()]
    mount(volume, place.master, *others)
    settings = {
        "offload.pipeline": AES,
        "offload.master_key_file": volume / "master.key",
        "offload.key_directory": place.directory,
        "security.tls_directory": volume,
        "audit.file": tmp_path / "audit.log",
        "audit.signing_key_file": volume / "audit.key",
        "cluster.listen": "127.0.0.1:0",
        "cluster.key_file": volume / "cluster.keys",
        "store.capacity_bytes": "1MiB",
        "store.block_bytes": "8KiB",
        "data.workers": 1,
    }
    config = DriverConfig(tls_directory=mount(tmp_path / "own", *(tmp_path / "host").iterdir()))
    with AgentProcess(*(f"--set={name}={value}" for name, value in settings.items())) as agent:
        for number, flag in enumerate(("--keep-old", "--finish")):
            place.run("rotate-master", flag)
            with connect_sync(agent.control, config=config) as dpu:
                assert dpu.store(keys_of(number, 1), [BLOCK]).ok.all()
                assert dpu.retrieve(keys_of(0, 1), [into := bytearray(len(BLOCK))]).ok.all()
            assert into == BLOCK.tobytes()
            mount(volume, place.master, *others)


@pytest.mark.parametrize(
    ("mode", "is_read_only", "is_taken"),
    [(0o440, False, True), (0o640, True, True), (0o660, False, False), (0o444, True, False)],
)
def test_a_group_may_read_only_a_master_key_that_is_fixed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, mode: int, is_read_only: bool, is_taken: bool
) -> None:
    (place := KeyPlace(tmp_path)).master.chmod(mode)
    flags = SimpleNamespace(f_flag=os.ST_RDONLY * is_read_only)
    monkeypatch.setattr(os, "statvfs", lambda _: flags)  # a real mount needs a privilege
    if is_taken:
        assert place.start().text == AES
    else:
        with pytest.raises(ConfigError, match="defaultMode: 0440"):
            place.start()


def test_a_rotation_keeps_the_groups_access(tmp_path: Path) -> None:
    (place := KeyPlace(tmp_path)).master.chmod(0o440)
    frame = encoded(place.start())
    place.run("rotate-master")
    assert stat.S_IMODE(place.master.stat().st_mode) == 0o440
    assert decoded(place.start(), frame) == BLOCK.tobytes()
