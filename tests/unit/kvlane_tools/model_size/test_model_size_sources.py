"""``kvlane size`` finds a configuration in files, in the cache, and on a hub of the test's own."""

from __future__ import annotations

import json
import socket
import threading
import zlib
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import pytest
from huggingface_hub import constants, file_download

from kvlane_tools.model_size.config_file import MAX_CONFIG_BYTES
from tests.support.engines.model_configs import LLAMA_8B, run_size
from tests.support.repository import run_python

TEXT, SETTING = json.dumps(LLAMA_8B), "2,097,152 bytes"
NAME, ROUTE = "org/model", "/org/model/resolve/main/config.json"
QUANTISATION = "hf_quant_config.json"


class Handler(BaseHTTPRequestHandler):
    """Answers a route's bytes or status, or redirects to its text."""

    server: Any

    def do_HEAD(self) -> bytes:
        self.server.tokens.append(self.headers["Authorization"])
        answer = self.server.routes.get(self.path, 404)
        body = answer if isinstance(answer, bytes) else b""
        self.send_response({bytes: 200, str: 307}.get(type(answer), answer))
        if isinstance(answer, str):
            self.send_header("Location", answer)
        self.send_header("X-Repo-Commit", "1f2e" * 10)
        self.send_header("ETag", f'"{zlib.crc32(body)}"')
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        return body

    def do_GET(self) -> None:
        self.server.downloads.append(self.path)
        with suppress(ConnectionError):
            self.wfile.write(self.do_HEAD())

    def log_message(self, *_: Any) -> None:
        pass


@contextmanager
def serving() -> Iterator[Any]:
    server: Any = HTTPServer(("127.0.0.1", 0), Handler)
    server.routes, server.tokens, server.url = {}, [], f"http://127.0.0.1:{server.server_port}"
    server.downloads = []
    threading.Thread(target=server.serve_forever, args=(0.005,), daemon=True).start()
    with server:
        try:
            yield server
        finally:
            server.shutdown()


def use_endpoint(monkeypatch: pytest.MonkeyPatch, url: str) -> None:
    """The client reads its variables when it is imported, so the tests set its constants."""
    template = constants.HUGGINGFACE_CO_URL_TEMPLATE.replace(constants.ENDPOINT, url)
    for module in constants, file_download:  # old releases have a copy in the second
        monkeypatch.setattr(module, "HUGGINGFACE_CO_URL_TEMPLATE", template, raising=False)
    monkeypatch.setattr(constants, "ENDPOINT", url)


@pytest.fixture(autouse=True)
def hub(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[Any]:
    monkeypatch.setattr(constants, "HF_HUB_CACHE", str(tmp_path / "hub"))
    monkeypatch.setattr(constants, "HF_HUB_OFFLINE", False)
    monkeypatch.setattr(constants, "HF_HUB_DISABLE_TELEMETRY", True)
    monkeypatch.setattr(constants, "HF_HUB_ETAG_TIMEOUT", 1_500_000_000)  # as mirrors advise
    monkeypatch.setenv("HF_TOKEN", "abc")
    monkeypatch.setenv("no_proxy", "*")
    with serving() as server:
        use_endpoint(monkeypatch, server.url)
        yield server


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig"])
def test_a_file_and_its_folder_are_read(tmp_path: Path, encoding: str) -> None:
    (tmp_path / "config.json").write_text(TEXT, encoding)
    assert SETTING in run_size(tmp_path).stdout
    assert SETTING in run_size(tmp_path / "config.json").stdout


@pytest.mark.parametrize(
    ("content", "cause"),
    [(b"", "not JSON"), (b"[1]", "not a JSON object"), (b"{\xff}", "not UTF-8"),
     (b"[" * 200_000, "not JSON"), (b"PK\x03\x04\x14\0", "not UTF-8")],
    ids=["empty", "list", "encoding", "deep", "archive"],
)  # fmt: skip
def test_a_bad_file_is_refused(tmp_path: Path, content: bytes, cause: str) -> None:
    (tmp_path / "config.json").write_bytes(content)
    assert cause in run_size(tmp_path).stderr


@pytest.mark.parametrize("path", ["absent.json", "./absent", "/absent/model", "a/../b"])
def test_a_missing_path_is_not_sent_to_the_hub(hub: Any, path: str) -> None:
    assert "No such file" in run_size(path).stderr
    assert hub.tokens == []


def test_the_cache_comes_first(hub: Any, tmp_path: Path) -> None:
    folder = tmp_path / "hub" / "models--org--model"
    for name, text in {"refs/main": "1f2e", "snapshots/1f2e/config.json": TEXT}.items():
        (folder / name).parent.mkdir(parents=True)
        (folder / name).write_text(text)
    assert SETTING in run_size(NAME).stdout
    assert hub.tokens == []


def test_a_download_has_the_token_and_leaves_the_cache_alone(hub: Any, tmp_path: Path) -> None:
    hub.routes = {ROUTE: "/moved", "/moved": TEXT.encode()}
    assert SETTING in run_size(NAME).stdout
    assert set(hub.tokens) == {"Bearer abc"}
    assert not (tmp_path / "hub").exists()


@pytest.mark.slow
def test_the_variables_of_the_hub_apply(hub: Any, tmp_path: Path) -> None:
    hub.routes = {ROUTE: TEXT.encode()}
    command = ["-m", "host_driver.cli.main", "size", NAME]
    env = {"HF_ENDPOINT": hub.url, "HF_HOME": str(tmp_path)}
    offline = run_python(command, cwd=tmp_path, env=env | {"HF_HUB_OFFLINE": "1"})
    assert "HF_HUB_OFFLINE" in offline.stderr
    assert hub.tokens == []
    online = run_python(command, cwd=tmp_path, env=env | {"HF_HUB_OFFLINE": "0"})
    assert SETTING in online.stdout, online.stderr


@pytest.mark.parametrize("status", [401, 403, 404, 500])
def test_the_status_of_a_refusal_is_named(hub: Any, status: int) -> None:
    hub.routes = {ROUTE: status}
    assert f"answers {status}" in run_size(NAME).stderr


def test_a_failure_for_the_quantisation_file_is_not_taken_for_its_absence(hub: Any) -> None:
    hub.routes = {ROUTE: TEXT.encode(), ROUTE.replace("config.json", QUANTISATION): 500}
    assert "answers 500" in run_size(NAME).stderr


def test_a_long_file_is_not_downloaded(hub: Any) -> None:
    hub.routes = {ROUTE: bytes(MAX_CONFIG_BYTES + 1)}
    assert "longer than 32MiB" in run_size(NAME).stderr
    assert hub.downloads == []


def quantisation(algorithm: str | None) -> str:
    return json.dumps({"quantization": {"quant_algo": "FP8", "kv_cache_quant_algo": algorithm}})


@pytest.mark.parametrize("place", ["folder", "file", "cache", "hub"])
def test_the_quantisation_file_is_followed(hub: Any, tmp_path: Path, place: str) -> None:
    cached = tmp_path / "hub" / "models--org--model"
    folder = cached / "snapshots" / "1f2e"
    folder.mkdir(parents=True)
    for name, text in {"config.json": TEXT, QUANTISATION: quantisation("FP8")}.items():
        (folder / name).write_text(text)
        hub.routes[ROUTE.replace("config.json", name)] = text.encode()
    if place == "cache":
        (cached / "refs").mkdir()
        (cached / "refs" / "main").write_text("1f2e")
    model = {"folder": folder, "file": folder / "config.json"}.get(place, NAME)
    said = run_size(model).stdout
    assert "65,536 bytes" in said
    assert "--kv-cache-dtype fp8_e4m3" in said
    assert bool(hub.tokens) == (place == "hub")


@pytest.mark.parametrize(
    ("fields", "text", "said"),
    [
        ({}, quantisation(None), SETTING),
        ({}, quantisation("NVFP4"), "give --kv-dtype"),
        ({}, "{", f"{QUANTISATION}: not JSON"),
        ({"quantization_config": {"quant_method": "fp8"}}, quantisation("FP8"), SETTING),
    ],
)
def test_a_quantisation_file_without_a_cache_of_fp8(
    tmp_path: Path, fields: Any, text: str, said: str
) -> None:
    (tmp_path / "config.json").write_text(json.dumps(LLAMA_8B | fields))
    (tmp_path / QUANTISATION).write_text(text)
    assert said in run_size(tmp_path).output


def test_a_silent_hub_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(constants, "HF_HUB_ETAG_TIMEOUT", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        use_endpoint(monkeypatch, f"http://127.0.0.1:{silent.getsockname()[1]}")
        assert "timed out" in run_size(NAME).stderr
