"""One rank of an engine, as a program: it replays a trace without end, and compares every byte.

Arguments: TARGET DEVICES TRACE RANK. After each line of input, which names a transport, it waits
for ten requests in a row over that one, and prints its figures.
"""

import hashlib
import itertools
import json
import logging
import sys

import numpy as np

import host_driver
from kvlane_tools.replay.payload import fill, verify
from tests.support.waiting import is_readable

RANKS = 8
BLOCK_BYTES = 4096
REQUESTS = 2000
_GOOD_REQUESTS = 10
_PAUSE_S = 0.05


def keys_of(line):
    ids = json.loads(line)["hash_ids"][:64]
    digests = b"".join(hashlib.sha256(b"%d" % each).digest() for each in ids)
    return np.frombuffer(digests, np.uint8).reshape(-1, 32).copy()


def retrieved(dpu, keys):
    """Return the number of blocks that came, all of which must be right."""
    blocks = np.zeros((len(keys), BLOCK_BYTES), np.uint8)
    came = dpu.retrieve(keys, blocks).ok
    assert not came.any() or verify(blocks[came], keys[came]) == 0
    return int(came.sum())


def serve(dpu, keys):
    """Replay one request; return whether the agent has all of its blocks now."""
    blocks = np.empty((len(keys), BLOCK_BYTES), np.uint8)
    fill(blocks, keys)
    found = dpu.match(keys)
    if found:
        retrieved(dpu, keys[:found])
    if found < len(keys):
        dpu.store(keys[found:], blocks[found:])
    return retrieved(dpu, keys) == len(keys)


def main(target, devices, trace, rank):
    config = host_driver.DriverConfig(
        verbs="ibverbs",
        device_options={"device": devices, "pkey_index": 1, "service_level": 3},
        staging_bytes=1 << 20,
        verify_checksums=True,
    )
    fallback = host_driver.FallbackConfig(
        policy="bypass", heartbeat_ms=500, missed_beats=8, good_beats=1
    )
    with open(trace) as lines:
        requests = list(map(keys_of, itertools.islice(lines, int(rank), REQUESTS, RANKS)))
    stored = {}
    wanted, good = "", 0
    with host_driver.connect_sync_with_fallback(target, config=config, fallback=fallback) as dpu:
        for number, keys in itertools.cycle(enumerate(requests)):
            if is_readable(sys.stdin, _PAUSE_S):
                wanted, good = sys.stdin.readline().strip(), 0
                if not wanted:
                    return
            if is_whole := serve(dpu, keys):
                stored[number] = keys
            good = good + 1 if is_whole and dpu.transport == wanted else 0
            if wanted and good == _GOOD_REQUESTS:
                lost = sum(len(each) - retrieved(dpu, each) for each in stored.values())
                print(json.dumps({"requests": len(stored), "lost": lost}), flush=True)
                wanted = ""


if __name__ == "__main__":
    logging.basicConfig(format=f"%(asctime)s rank {sys.argv[-1]} %(message)s")
    logging.getLogger("host_driver").setLevel(logging.INFO)
    main(*sys.argv[1:])
