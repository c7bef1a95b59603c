"""Small verbs programs from a seed, with and without a mistake, and the sanitizer's verdicts.

``python -m tests.support.rdma.scripted_programs COUNT [FIRST]`` runs many, and counts the outcomes.
"""

import os
import subprocess
import sys
import tempfile
from collections import Counter
from contextlib import ExitStack, contextmanager
from pathlib import Path
from random import Random

from emulator.devices.config import FabricConfig
from emulator.ibverbs.server import DeviceServer
from tests.support.rdma.races import WRONG_DATA
from tests.support.rdma.verbs_checks import build_program

SIZES = (9, 64, 1000, 4096, 4097, 20_000, 64 << 10)
PAUSES_US, LONG_PAUSE_US = (0, 0, 200, 1000), 60_000
"""A long pause ends the hold of a send, as a card has long sent it by then."""
MISTAKES = {
    "changes its source": ("send", "write", "read"),
    "changes its target": ("send", "write", "read"),
    "expects the new bytes early": ("send", "write", "read"),
    "expects the old bytes late": ("send", "write", "read"),
    "fills its source late": ("send", "write", "read"),
    "shares a target": ("send", "write", "read"),
    "lacks a fence": ("read",),
}
"""Each with the operations that it concerns."""
LATE = ("changes its target", "expects the old bytes late", "fills its source late")
UNSEEN = {("expects the old bytes late", "write"), ("fills its source late", "read")}
"""Only the order of arrival shows these, which a hold decides until its poster pauses."""
QUEUE_PAIRS = ("connection a0 0", "connection a0 0", "connection a0 1", "datagrams a0 0")
"""The last word says whether the receive queue is shared."""
SPARE = 15


def _batch(rng, mistake, value, operations, sizes):
    """Return the steps of a few transfers that one end posts together."""
    own, peer = rng.sample("ab", 2)
    kinds = [rng.choice(operations) for _ in range(rng.randint(1, 4))]
    chosen = rng.randrange(len(kinds))
    if mistake:
        kinds[chosen] = rng.choice([each for each in MISTAKES[mistake] if each in operations])
    if mistake == "shares a target":
        kinds.append(kinds[chosen])
    before, posts, after = [f"size a0 {rng.choice(sizes)}"], [], []
    for slot, kind in enumerate(kinds):
        is_sharing = mistake == "shares a target" and slot == len(kinds) - 1
        into, new = chosen if is_sharing else slot, value + slot
        giver, taker = (peer, own) if kind == "read" else (own, peer)
        source, target = f"{giver}{slot}", f"{taker}{into}"
        is_unfilled = mistake == "fills its source late" and slot == chosen
        before += [f"fill {source} {3 if is_unfilled else new}"] + [f"receive {target}"] * (
            kind == "send"
        )
        before.insert(len(before) - rng.randrange(2), f"fill {target} 1")
        posts.append(f"read {target} {slot}" if kind == "read" else f"{kind} {source} {slot}")
        after.append(f"expect {target} {new}")
        if slot != chosen:
            continue
        wrong = {
            "changes its source": f"fill {source} 2",
            "fills its source late": f"fill {source} {new}",
            "changes its target": f"fill {target} 2",
            "expects the new bytes early": f"expect {target} {new}",
            "expects the old bytes late": f"expect {target} 1",
        }.get(mistake)
        if kind == "read" and (mistake == "lacks a fence" or rng.random() < 0.3):
            fence = "" if mistake == "lacks a fence" else "_fenced"
            posts.append(f"write{fence} {target} {SPARE}")
            after.append(f"expect {peer}{SPARE} {new}")
    polls = [f"poll {own}0 {len(posts)}", f"poll {peer}0 {kinds.count('send')}"]
    rng.shuffle(polls)
    us, may_be_long = rng.choice(PAUSES_US), not mistake or mistake in LATE
    if (mistake, kinds[chosen]) in UNSEEN or (may_be_long and rng.random() < 0.1):
        us = LONG_PAUSE_US
    pause = [f"pause a0 {us}"] if us else []
    return [*before, *posts, *pause, *filter(None, [wrong]), *polls, *after]


def program_of(seed):
    """Return a program's mistake, which is empty for an even seed, and its steps."""
    rng = Random(seed)
    mistake, count = rng.choice(list(MISTAKES)) if seed % 2 else "", rng.randint(1, 6)
    wrong, start = rng.randrange(count), rng.choice(QUEUE_PAIRS)
    shapes = ("send", "write", "read"), SIZES
    if start.startswith("datagrams"):
        if mistake == "lacks a fence":
            mistake = "changes its target"
        shapes = ("send",), SIZES[:4]
    batches = (_batch(rng, mistake * (n == wrong), 10 + 8 * n, *shapes) for n in range(count))
    return mistake, [start, *(step for batch in batches for step in batch)]


@contextmanager
def runner(folder):
    """Yield a function that runs some steps, and returns their exit code and its findings."""
    program = build_program("scripted", folder)
    with ExitStack() as undo:
        servers = {
            (devices, sanitize): undo.enter_context(
                DeviceServer(FabricConfig(devices=devices, sanitize=sanitize, seed=1))
            )
            for devices in (1, 2)
            for sanitize in (False, True)
        }

        def run(steps, *, sanitize, devices=1):
            server = servers[devices, sanitize]
            env = server.environment(os.environ)
            code = subprocess.run([program, *steps], env=env).returncode
            assert code in (0, WRONG_DATA)
            for visitor in server._visitors:
                visitor.thread.join()
            return code, server.findings.take_unseen()

        yield run


def outcome(run, seed):
    """Say how the sanitizer has judged a seed's program."""
    (mistake, steps), devices = program_of(seed), 1 + seed // 2 % 2
    results = (run(steps, sanitize=each, devices=devices) for each in (False, True))
    fails_plain, fails = (each != (0, []) for each in results)
    if not mistake:
        return "blamed" if fails or fails_plain else "correct"
    if fails:
        return "fails in both" if fails_plain else "fails only sanitized"
    return "hidden" if fails_plain else "passes in both"


if __name__ == "__main__":
    outcomes = Counter()
    with tempfile.TemporaryDirectory() as scratch, runner(Path(scratch)) as run:
        count, first, *_ = *map(int, sys.argv[1:]), 0
        for seed in range(first, first + count):
            outcomes[found := outcome(run, seed), program_of(seed)[0]] += 1
            if found in ("blamed", "hidden"):
                print(seed, found, *program_of(seed), flush=True)
    for (found, mistake), count in sorted(outcomes.items()):
        print(f"{count:6} {found}: {mistake}".removesuffix(": "))
    sys.exit(any(found in ("blamed", "hidden") for found, _ in outcomes))
