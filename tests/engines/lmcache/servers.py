"""LMCache's real server with the plug-in, and LMCache's own client of it, as processes."""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import tempfile
import time
from contextlib import ExitStack
from pathlib import Path
from types import TracebackType
from typing import Any
from urllib.error import URLError
from urllib.request import urlopen

from kvlane_tools.ports import reserved_port

PROGRAM = Path(sys.executable).with_name("lmcache")
CHUNK_TOKENS = 256
LAYERS, HEADS, HEAD_SIZE = 32, 8, 128
"""The manual sizes its examples for Llama 3.1 8B, which has this shape."""
REQUESTS = 2
CHUNKS_PER_REQUEST = 2
_LIMIT_S = 120
_QUIET = {"LMCACHE_TRACK_USAGE": "false", "LMCACHE_DISABLE_BANNER": "1"}
_CHECKSUM = re.compile(r"\[seq (\d+)/(?:cold|warm)\] CHECKSUM: (\w+)")


class LmcacheServer:
    """``lmcache server`` over an agent, with an empty memory of its own."""

    def __init__(self, command: list[str]) -> None:
        """Add its ports, and what a machine without a GPU needs, to the manual's command."""
        self._ports = ExitStack()
        self._port = self._ports.enter_context(reserved_port())
        self._http_port = self._ports.enter_context(reserved_port())
        self._command = [
            *(*command, "--host=127.0.0.1", f"--port={self._port}"),
            *("--http-host=127.0.0.1", f"--http-port={self._http_port}"),
            *("--supported-transfer-mode=engine_driven", "--disable-observability"),
        ]

    def __enter__(self) -> LmcacheServer:
        self._log = tempfile.TemporaryFile("w+")
        self._process = subprocess.Popen(
            self._command, stdout=self._log, stderr=subprocess.STDOUT, env=_environment()
        )
        give_up = time.monotonic() + _LIMIT_S
        while self._status() is None:
            if self._process.poll() is not None or time.monotonic() > give_up:
                self.__exit__(None, None, None)
                raise AssertionError(f"LMCache's server did not start: {self._words}")
            time.sleep(0.1)
        return self

    def run_client(self) -> dict[int, str]:
        """Have requests looked up, and stored or retrieved; a checksum of what each has then."""
        shape = f"(2,64,16,{HEADS},{HEAD_SIZE}):float16:{LAYERS}"
        ended = subprocess.run(
            [
                *(PROGRAM, "bench", "server", "--mode=cpu", f"--end={REQUESTS}", "--interval=0"),
                *(f"--num-tokens={CHUNKS_PER_REQUEST * CHUNK_TOKENS}", "--kvcache-shape-spec"),
                *(shape, f"--rpc-url=tcp://127.0.0.1:{self._port}"),
                f"--url=http://127.0.0.1:{self._http_port}",
            ],
            capture_output=True,
            text=True,
            timeout=_LIMIT_S,
            env=_environment(),
            check=True,
        )
        return {int(number): digest for number, digest in _CHECKSUM.findall(ended.stdout)}

    def adapter_status(self) -> dict[str, Any]:
        """Return the adapter's status report."""
        status = self._status()
        assert status is not None
        (adapter,) = status["storage_manager"]["l2_adapters"]
        result: dict[str, Any] = adapter
        return result

    def await_stored(self, count: int) -> None:
        """Return when the agent has so many objects, which happens behind the client's back."""
        give_up = time.monotonic() + _LIMIT_S
        while self.adapter_status()["stored"] < count:
            assert time.monotonic() < give_up, self.adapter_status()
            time.sleep(0.05)

    def _status(self) -> dict[str, Any] | None:
        try:
            with urlopen(f"http://127.0.0.1:{self._http_port}/status", timeout=5) as answer:
                status: dict[str, Any] = json.load(answer)
                return status
        except (URLError, ConnectionError, TimeoutError):
            return None

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        self._process.send_signal(signal.SIGINT)
        try:
            self._process.wait(_LIMIT_S)
        finally:
            self._process.kill()
            self._process.wait()
            self._log.seek(0)
            self._words = self._log.read()[-2000:]
            self._log.close()
            self._ports.close()


def _environment() -> dict[str, str]:
    return {**os.environ, **_QUIET}
