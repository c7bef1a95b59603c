"""The requests that a target of backups sends, and its reading of the answers."""

import os
import subprocess
import threading
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, HTTPServer

import pytest

from dpu_agent.config import BackupConfig
from dpu_agent.durability.targets import open_target
from kvlane.errors import StorageError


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
def serving(handler):
    with HTTPServer(("127.0.0.1", 0), handler) as server:
        server.requests = []
        server.url = f"http://127.0.0.1:{server.server_port}"
        threading.Thread(target=server.serve_forever, args=[0.01]).start()
        try:
            yield server
        finally:
            server.shutdown()


def bucket_at(server, folder, more_keys=""):
    key_file = folder / "keys"
    key_file.write_text(f"aws_access_key_id = a\naws_secret_access_key = b\n{more_keys}")
    config = BackupConfig(s3_endpoint=server.url, s3_key_file=str(key_file))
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
