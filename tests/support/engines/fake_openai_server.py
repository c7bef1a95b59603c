"""Stands in for the Python of vLLM: ``python fake_openai_server.py -m MODULE OPTIONS``.

An answer depends on every token of its prompt. Blocks stay in an LRU cache of the given size, and
with a connector also in a store without bounds. The connector's name selects a fault: ``wrong``
changes the answers after loads, ``deaf`` loads nothing and ``dying`` exits at the tenth request.
``--model`` is a folder, which gets a file of the requests for each process.
"""

import json
import os
import sys
from collections import Counter
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path
from random import Random

OPTIONS = dict(word.removeprefix("--").partition("=")[::2] for word in sys.argv[3:])
CONNECTOR = json.loads(OPTIONS.get("kv-transfer-config", "{}")).get("kv_connector")


class Engine:
    def __init__(self):
        self.own, self.stored, self.counts = {}, set(), Counter()

    def complete(self, body):
        prompt, size = body["prompt"], int(OPTIONS.get("block-size", 16))
        self.counts["requests"] += 1
        if CONNECTOR == "dying" and self.counts["requests"] == 10:
            os._exit(1)
        blocks = [tuple(prompt[:end]) for end in range(size, len(prompt), size)]
        own = size * sum(block in self.own for block in blocks)
        known = max(own, size * sum(block in self.stored for block in blocks))
        self.counts.update(local_compute=len(prompt) - known, external_kv_transfer=known - own)
        self.keep(blocks)
        seed = repr((prompt, CONNECTOR == "wrong" and known > own))
        answer = Random(seed).choices(range(1000, 2000), k=body["max_tokens"])
        with Path(OPTIONS["model"], str(os.getpid())).open("a") as log:
            log.write(json.dumps({"options": OPTIONS, "prompt": prompt, "answer": answer}) + "\n")
        return json.dumps({"choices": [{"token_ids": answer}]})

    def keep(self, blocks):
        for block in reversed(blocks):
            self.own[block] = self.own.pop(block, None)
        for block in list(self.own)[: -int(OPTIONS.get("num-gpu-blocks-override", 99))]:
            del self.own[block]
        if CONNECTOR not in (None, "deaf"):
            self.stored.update(blocks)

    def metrics(self):
        lines = [
            f'vllm:prompt_tokens_by_source_total{{source="{source}"}} {self.counts[source]}\n'
            for source in ("local_compute", "external_kv_transfer")
        ]
        return "".join(lines) + "vllm:num_preemptions_total 0\n"


class Handler(BaseHTTPRequestHandler):
    engine = Engine()

    def do_GET(self):
        self.answer(self.engine.metrics())

    def do_POST(self):
        if self.path == "/reset_prefix_cache":
            self.engine.own.clear()
            self.answer("")
        else:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            self.answer(self.engine.complete(json.loads(body)))

    def answer(self, text):
        self.send_response(200)
        self.end_headers()
        self.wfile.write(text.encode())


if __name__ == "__main__" and sys.argv[1] == "-c":
    print("a stand-in")  # for the GPU's name
elif __name__ == "__main__":
    HTTPServer((OPTIONS["host"], int(OPTIONS["port"])), Handler).serve_forever()
