"""Runs in an engine's pod: it stores blocks and reads them, as long as it lives.

The arguments are an engine's settings as JSON, and whether blocks can be persistent. Each line of
the input gets a report as JSON, of the time since the last one. This file needs only the driver.
"""

import json
import random
import sys
import threading
import time
from hashlib import sha256, shake_128

import host_driver
from host_driver.integrations.agent_link import AgentLink

BLOCK_BYTES, MOST_BLOCKS = 16 << 10, 4000
settings, has_ssd = json.loads(sys.argv[1]), sys.argv[2] == "True"
config = host_driver.DriverConfig(spin_us=0, tls_directory=settings.get("tls_directory", ""))
link = AgentLink(settings["target"], host_driver.Namespace(name="pod"), config=config, wait_s=None)
acknowledged, lock = [], threading.Lock()
figures = {"reads": 0, "misses": 0, "wrong": 0, "longest_gap_s": 0.0}
last_read_s = time.monotonic()


def block_of(key):
    return shake_128(key).digest(BLOCK_BYTES)


def store(key):
    result = link.call(lambda dpu: dpu.store([key], [block_of(key)], persistent=has_ssd), None)
    if result is not None and result.ok.all():
        acknowledged.append(key)


def read(key):
    """Return whether the block has come."""
    global last_read_s
    block = link.call(lambda dpu: dpu.get(key), None)
    now_s = time.monotonic()
    figures["longest_gap_s"] = max(figures["longest_gap_s"], round(now_s - last_read_s, 1))
    figures["misses" if block is None else "reads" if block == block_of(key) else "wrong"] += 1
    last_read_s = last_read_s if block is None else now_s
    return block is not None


def keep_working():
    chooser = random.Random(1)
    for number in range(sys.maxsize):
        with lock:
            if len(acknowledged) < MOST_BLOCKS:
                store(sha256(b"%d" % number).digest())
            if acknowledged:
                read(chooser.choice(acknowledged))
        time.sleep(0.002 if len(acknowledged) < 50 else 0.2)


def report(patience_s):
    """Read every acknowledged block. A restarted cluster needs a moment to find them all."""
    end_s = time.monotonic() + patience_s
    while (len(acknowledged) < 50 or not figures["reads"]) and time.monotonic() < end_s:
        time.sleep(0.1)
    with lock:
        during, lost = dict(figures), list(acknowledged)
        while (lost := [key for key in lost if not read(key)]) and time.monotonic() < end_s:
            time.sleep(1)
        told = during | {"wrong": figures["wrong"], "blocks": len(acknowledged), "lost": len(lost)}
        figures.update(dict.fromkeys(figures, 0))
        return told | {"transport": link.call(lambda dpu: dpu.transport, None)}


threading.Thread(target=keep_working, daemon=True).start()
for line in sys.stdin:
    print(json.dumps(report(float(line))), flush=True)
