"""Dynamo's indexer, which listens on all addresses, in a network namespace of its own.

The program runs in that namespace, and passes each line of its input to the indexer as a query.
"""

from __future__ import annotations

import json
import subprocess
import sys
from contextlib import contextmanager
from urllib.error import URLError
from urllib.request import ProxyHandler, Request, build_opener

from tests.support.repository import ROOT


@contextmanager
def indexer(events: str, block_tokens: int):
    """Yield a function from tokens to the indexer's answer. ``events`` is an ipc:// endpoint."""
    namespaces = ["--map-root-user", "--net", "--pid", "--fork", "--kill-child"]
    command = ["unshare", *namespaces, sys.executable, "-m", __name__, events, str(block_tokens)]
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen(command, cwd=ROOT, text=True, **pipes) as process:

        def query(tokens):
            print(
                json.dumps({"token_ids": tokens, "model_name": "m"}), file=process.stdin, flush=True
            )
            return json.loads(process.stdout.readline())

        yield query


def main(events: str, block_tokens: str) -> None:
    subprocess.run(["ip", "link", "set", "lo", "up"], check=True)
    options = [f"--block-size={block_tokens}", "--model-name=m", f"--workers=1={events}"]
    subprocess.Popen([sys.executable, "-m", "dynamo.indexer", *options], stdout=sys.stderr)
    for line in sys.stdin:
        asked = Request(
            "http://127.0.0.1:8090/query", line.encode(), {"Content-Type": "application/json"}
        )
        try:
            print(json.dumps(json.load(build_opener(ProxyHandler({})).open(asked))), flush=True)
        except URLError:
            print("{}", flush=True)  # it is still starting


if __name__ == "__main__":
    main(*sys.argv[1:])
