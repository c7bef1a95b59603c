"""Backups in a real S3 server."""

import socket
from concurrent.futures import ThreadPoolExecutor

import pytest

from dpu_agent.backup.buckets import read_s3_keys
from dpu_agent.backup.repository import Repository
from dpu_agent.backup.targets import open_target
from dpu_agent.config import AgentConfig, BackupConfig
from kvlane.base.settings.config import load_mapping
from kvlane.errors import ConfigError
from tests.support.backup.backups import delete, disks, found, run, running, store
from tests.support.backup.s3_server import ACCESS_KEY, BUCKET, SECRET_KEY, s3_server
from tests.support.conversations.chats import heard, host, say

KEYS = f"aws_access_key_id = {ACCESS_KEY}\naws_secret_access_key = {SECRET_KEY}\n"


@pytest.mark.slow
def test_a_bucket_keeps_backups_and_its_faults_are_explained(tmp_path):
    (tmp_path / "server").mkdir()
    (key_file := tmp_path / "keys").write_text(KEYS)
    numbers, bucket = list(range(600)), f"s3://{BUCKET}/agents/{{host}}"
    with s3_server(tmp_path / "server") as (url, server):
        reach = f"--set=backup.s3_endpoint={url}", f"--set=backup.s3_key_file={key_file}"
        reach += f"--set=backup.target={bucket}", f"--set=backup.restore_from={bucket}"
        config = BackupConfig(s3_endpoint=url, s3_key_file=str(key_file))
        Repository(open_target(bucket, config)).mark_as_new()
        with running(*disks(tmp_path / "first"), *reach) as agent, host(agent) as dpu:
            store(agent, numbers)
            said = say(dpu.conversation("a"), 0, 50)
            assert run(agent, "backup create")["sent_bytes"] > 16 << 20
            delete(agent, numbers[200:])
            assert run(agent, "backup create")["sent_bytes"] == 0
            assert run(agent, "backup prune --keep 1")["freed_bytes"] > 10 << 20
            run(agent, "backup verify")
            assert [each["is_verified"] for each in run(agent, "backup list")["backups"]] == [True]
            key_file.write_text(KEYS.replace(SECRET_KEY, "wrong"))
            assert "check the keys" in run(agent, "backup create", 2)
        key_file.write_text(KEYS)
        with running(*disks(tmp_path / "second"), *reach) as agent, host(agent) as dpu:
            server.kill()
            server.wait()
            assert "does not answer" in run(agent, "backup create", 2)
            assert (found(agent, numbers), heard(dpu.conversation("a"))) == (numbers[:200], said)


@pytest.mark.slow
def test_a_silent_server_does_not_delay_a_stop(tmp_path):
    (key_file := tmp_path / "keys").write_text(KEYS)
    with socket.create_server(("127.0.0.1", 0)) as silent, ThreadPoolExecutor(1) as thread:
        silent.settimeout(60)
        options = *disks(tmp_path / "files"), f"--set=backup.s3_key_file={key_file}"
        options += (f"--set=backup.s3_endpoint=http://127.0.0.1:{silent.getsockname()[1]}",)
        with running(*options, f"--set=backup.target=s3://{BUCKET}") as agent:
            store(agent, range(5), persistent=False)
            refusal = thread.submit(run, agent, "backup create", 2)
            with silent.accept()[0], silent.accept()[0]:  # the schedule's look, and the backup
                agent.process.terminate()
                assert agent.process.wait(50) == 0, "a request of the client lasts 60 s"
            refusal.result()
    with running(*disks(tmp_path / "files")) as agent:
        assert found(agent, range(5)) == list(range(5))


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
@pytest.mark.parametrize(
    "text",
    [
        KEYS,
        KEYS.replace("= ", '= "').replace("\n", '"  # ours\n'),
        f"# ours\r\n[default]\r\n {KEYS}[other]\naws_access_key_id=x",
    ],
)
def test_keys_are_read_as_people_save_them(tmp_path, text, encoding):
    (path := tmp_path / "keys").write_text(text, encoding)
    assert read_s3_keys(str(path)) == (ACCESS_KEY, SECRET_KEY, "")


@pytest.mark.parametrize("text", ["", SECRET_KEY, f"[other]\n{KEYS}", KEYS.replace("test\n", "\n")])
def test_a_file_without_keys_is_refused_and_not_quoted(tmp_path, text):
    (path := tmp_path / "keys").write_text(text)
    with pytest.raises(ConfigError, match="has no S3 keys") as refusal:
        read_s3_keys(str(path))
    assert SECRET_KEY not in str(refusal.value).replace(str(path), "")


@pytest.mark.parametrize(
    "settings",
    [
        {"target": "here"},
        {"target": "gs://a"},
        {"target": "s3://bucket"},
        {"every_s": 5},
        {"s3_endpoint": "host"},
        {"target": "/mnt/d1/backups"},
    ],
)
def test_unusable_settings_are_refused(settings):
    files = {"directories": "/mnt/d0:/mnt/d1", "capacity_bytes": "1GiB"}
    with pytest.raises(ConfigError, match="backup"):
        load_mapping(AgentConfig, {"backup": settings, "nvme": files}, "test")
