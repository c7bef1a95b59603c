"""``kvlane size`` finds a configuration in files, in the cache, and on a hub of the test's own."""

from __future__ import annotations

import json
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from typing import Any

import pytest

from kvlane_tools.model_size import hub as hub_module
from kvlane_tools.model_size.config_file import MAX_CONFIG_BYTES
from tests.support.engines.model_configs import LLAMA_8B, run_size

TEXT, SETTING = json.dumps(LLAMA_8B), "2,097,152 bytes"
NAME, ROUTE = "org/model", "/org/model/resolve/main/config.json"
QUANTISATION = "hf_quant_config.json"


class Handler(BaseHTTPRequestHandler):
    """Answers a route's bytes, or redirects to its text."""

    server: Any

    def do_GET(self) -> None:
        self.server.tokens.append(self.headers["Authorization"])
        answer = self.server.routes.get(self.path)
        self.send_response({bytes: 200, str: 307}.get(type(answer), 404))
        if isinstance(answer, str):
            self.send_header("Location", answer)
        self.end_headers()
        with suppress(ConnectionError):
            self.wfile.write(answer if isinstance(answer, bytes) else b"")

    def log_message(self, *_: Any) -> None:
        pass


@contextmanager
def serving() -> Iterator[Any]:
    server: Any = HTTPServer(("127.0.0.1", 0), Handler)
    server.routes, server.tokens, server.url = {}, [], f"http://127.0.0.1:{server.server_port}"
    threading.Thread(target=server.serve_forever, args=(0.005,), daemon=True).start()
    with server:
        try:
            yield server
        finally:
            server.shutdown()


@pytest.fixture(autouse=True)
def hub(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[Any]:
    for name in ("HF_HUB_CACHE", "HUGGINGFACE_HUB_CACHE", "HF_HUB_OFFLINE", "HF_TOKEN_PATH"):
        monkeypatch.delenv(name, raising=False)
    with serving() as server:
        given = {"HF_ENDPOINT": server.url, "HF_HOME": tmp_path, "HF_TOKEN": "abc", "no_proxy": "*"}
        for name, value in given.items():
            monkeypatch.setenv(name, str(value))
        yield server


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_file_and_its_folder_are_read(tmp_path: Path, encoding: str) -> None:
    (tmp_path / "config.json").write_text(TEXT, encoding)
    assert SETTING in run_size(tmp_path).stdout
    assert SETTING in run_size(tmp_path / "config.json").stdout


@pytest.mark.parametrize(
    ("content", "cause"),
    [(b"", "not JSON"), (b"[1]", "not a JSON object"), (b"{\xff}", "not UTF-8"),
     (b"[" * 200_000, "not JSON"), (b"PK\x03\x04", "ZIP")],
    ids=["empty", "list", "encoding", "deep", "archive"],
)  # fmt: skip
def test_a_bad_file_is_refused(tmp_path: Path, content: bytes, cause: str) -> None:
    (tmp_path / "config.json").write_bytes(content)
    assert cause in run_size(tmp_path).stderr


@pytest.mark.parametrize("path", ["absent.json", "./absent", "/absent/model", "a/../b"])
def test_a_missing_path_is_not_sent_to_the_hub(hub: Any, path: str) -> None:
    assert "No such file" in run_size(path).stderr
    assert hub.tokens == []


@pytest.mark.parametrize(("variable", "below"), [("HF_HOME", "hub"), ("HF_HUB_CACHE", "")])
def test_the_cache_comes_first(
    hub: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, variable: str, below: str
) -> None:
    monkeypatch.setenv(variable, str(tmp_path / "other"))
    folder = tmp_path / "other" / below / "models--org--model"
    for name, text in {"refs/main": "1f2e", "snapshots/1f2e/config.json": TEXT}.items():
        (folder / name).parent.mkdir(parents=True)
        (folder / name).write_text(text)
    assert SETTING in run_size(NAME).stdout
    assert hub.tokens == []


def test_the_token_follows_a_redirect_only_within_the_hub(hub: Any) -> None:
    with serving() as other:
        hub.routes = {ROUTE: "/moved", "/moved": f"{other.url}/file"}
        other.routes = {"/file": "/again", "/again": TEXT.encode()}
        assert SETTING in run_size(NAME).stdout
    assert (hub.tokens, other.tokens) == (["Bearer abc"] * 3, [None] * 2)  # one for QUANTISATION


@pytest.mark.parametrize(
    ("variable", "value"),
    [("HF_HUB_OFFLINE", "1"), ("HF_TOKEN", "abc\ndef"), ("HF_ENDPOINT", "127.0.0.1")],
)
def test_a_variable_stops_the_fetch(
    hub: Any, monkeypatch: pytest.MonkeyPatch, variable: str, value: str
) -> None:
    monkeypatch.setenv(variable, value)
    error = run_size(NAME).stderr
    assert variable in error
    assert "abc" not in error
    assert hub.tokens == []


def test_failures_of_the_hub_are_named(hub: Any) -> None:
    assert "answers 404" in run_size(NAME).stderr
    hub.routes = {ROUTE: bytes(MAX_CONFIG_BYTES + 1)}
    assert "longer than 8 MiB" in run_size(NAME).stderr
    hub.routes = {ROUTE: ROUTE}
    assert "answers 307" in run_size(NAME).stderr
    hub.routes = {ROUTE: hub.url.replace("http", "ftp")}
    assert "redirects from http to ftp" in run_size(NAME).stderr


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
    monkeypatch.setattr(hub_module, "TIMEOUT_S", 0.05)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        monkeypatch.setenv("HF_ENDPOINT", f"http://127.0.0.1:{silent.getsockname()[1]}")
        assert "timed out" in run_size(NAME).stderr
