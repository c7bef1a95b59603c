"""The requests that a target of backups sends, and its reading of the answers."""

import os
import ssl
import subprocess
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from dpu_agent.backup.buckets import RETRY_S, BucketTarget
from dpu_agent.backup.targets import open_target
from dpu_agent.config import BackupConfig
from kvlane.control.tls import make_certificates
from kvlane.errors import ConfigError, StorageError


class Recorder(BaseHTTPRequestHandler):
    def do_PUT(self):
        self.rfile.read(int(self.headers["Content-Length"]))
        self.server.requests.append((self.path, dict(self.headers)))
        self.send_response(200)
        self.send_header("ETag", '"1"')
        self.end_headers()

    def do_GET(self):
        self.send_response(404)
        self.end_headers()
        self.wfile.write(b"<Error><Code>%s</Code></Error>" % self.server.error_code)


@contextmanager
def serving(handler, tls=None):
    with HTTPServer(("127.0.0.1", 0), handler) as server:
        server.requests = []
        server.url = f"{'https' if tls else 'http'}://127.0.0.1:{server.server_port}"
        if tls:
            server.socket = tls.wrap_socket(server.socket, server_side=True)
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        try:
            yield server
        finally:
            server.shutdown()


def config_for(server, folder, more_keys="", **settings):
    key_file = folder / "keys"
    key_file.write_text(f"aws_access_key_id = a\naws_secret_access_key = b\n{more_keys}")
    return BackupConfig(s3_endpoint=server.url, s3_key_file=str(key_file), **settings)


def bucket_at(server, folder, more_keys="", **settings):
    config = config_for(server, folder, more_keys, **settings)
    return open_target(f"s3://bucket/{folder.name}", config)


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("AWS_ENDPOINT_URL_S3", "{url}/elsewhere"),
        ("AWS_SESSION_TOKEN", "inherited"),
        ("AWS_SKIP_SIGNATURE", "true"),
        ("AWS_VIRTUAL_HOSTED_STYLE_REQUEST", "true"),
        ("AWS_SERVER_SIDE_ENCRYPTION", "AES256"),
        ("AWS_REQUEST_PAYER", "true"),
        ("AWS_CHECKSUM_ALGORITHM", "unknown"),
    ],
)
def test_an_aws_variable_changes_no_request_and_stays_set(tmp_path, monkeypatch, name, value):
    with serving(Recorder) as server:
        monkeypatch.setenv(name, value.format(url=server.url))
        bucket_at(server, tmp_path).put("packs", "a", b"bytes")
    ((path, headers),) = server.requests
    assert path == f"/bucket/{tmp_path.name}/packs/a"
    assert {each for each in headers if "amz" in each} == {"x-amz-date", "x-amz-content-sha256"}
    assert subprocess.check_output(["printenv", name], text=True).strip() == os.environ[name]


def test_the_present_session_token_of_the_key_file_is_sent(tmp_path):
    tokens = ["first" * 400, "renewed"]
    with serving(Recorder) as server:
        for token in tokens:
            bucket_at(server, tmp_path, f"aws_session_token = {token}").put("packs", "a", b"bytes")
    assert [headers.get("x-amz-security-token") for _, headers in server.requests] == tokens


def test_a_missing_folder_is_a_failure_and_no_missing_object(tmp_path):
    target, into = open_target(str(tmp_path), BackupConfig()), memoryview(bytearray(1))
    assert target.read("packs", "a", into) == -1
    tmp_path.rmdir()
    with pytest.raises(StorageError, match="mount the folder"):
        target.read("packs", "a", into)


def test_a_missing_bucket_is_a_failure_and_no_missing_object(tmp_path):
    with serving(Recorder) as server:
        target, into = bucket_at(server, tmp_path), memoryview(bytearray(1))
        server.error_code = b"NoSuchKey"
        assert target.read("packs", "a", into) == -1
        server.error_code = b"NoSuchBucket"
        with pytest.raises(StorageError, match="create the bucket"):
            target.read("packs", "a", into)


class Troubled(Recorder):
    """Answers with ``server.status`` until ``server.ends_s``; a status of 0 hangs up."""

    def do_PUT(self):
        if self.server.now_s >= self.server.ends_s:
            super().do_PUT()
            return
        self.rfile.read(int(self.headers["Content-Length"]))
        if self.server.status:
            self.send_response(self.server.status)
            self.end_headers()


@pytest.mark.parametrize(
    ("status", "has_answered", "remedy", "is_repeated"),
    [
        (503, False, "busy", True),
        (429, False, "busy", True),
        (0, True, "does not answer", True),
        (0, False, "does not answer", False),
        (403, True, "check the keys", False),
    ],
)
def test_only_a_passing_failure_is_retried_for_a_minute(
    tmp_path, monkeypatch, status, has_answered, remedy, is_repeated
):
    monkeypatch.setattr("dpu_agent.backup.buckets._QUICK_RETRIES", {"max_retries": 0})
    with serving(Troubled) as server:
        server.now_s, server.ends_s, server.status = 0, 0, status

        def sleep(seconds):
            server.now_s += seconds

        url, config = f"s3://bucket/{tmp_path.name}", config_for(server, tmp_path)
        target = BucketTarget(url, config, lambda: server.now_s, sleep)
        if has_answered:
            target.put("packs", "a", b"bytes")
        server.ends_s = 1.5 * RETRY_S
        with pytest.raises(StorageError, match=remedy):
            target.put("packs", "b", b"bytes")
        assert server.now_s >= RETRY_S if is_repeated else server.now_s == 0
        if is_repeated:
            target.put("packs", "b", b"bytes")
            assert server.requests[-1][0].endswith("/packs/b")


def test_a_private_authority_is_trusted_only_by_the_setting(tmp_path, monkeypatch):
    monkeypatch.setattr("dpu_agent.backup.buckets._QUICK_RETRIES", {"max_retries": 0})
    (folder,) = make_certificates(tmp_path, ["127.0.0.1"], []).values()
    tls, authority = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), folder / "ca.pem"
    tls.load_cert_chain(folder / "cert.pem", folder / "key.pem")
    with serving(Recorder, tls) as server:
        with pytest.raises(StorageError, match=r"backup\.s3_ca_file"):
            bucket_at(server, tmp_path).put("packs", "a", b"bytes")
        bucket_at(server, tmp_path, s3_ca_file=str(authority)).put("packs", "a", b"bytes")
        assert len(server.requests) == 1
        for unusable in ("keys", "absent", "."):
            with pytest.raises(ConfigError, match=r"no (readable|PEM) certificate"):
                bucket_at(server, tmp_path, s3_ca_file=str(tmp_path / unusable))
