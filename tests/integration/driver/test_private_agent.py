"""Held: the agent of a target ``emulated:`` lives as long as its owner, however that ends."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.process_ends import has_ended
from tests.support.programs import environment, output_of

pytestmark = pytest.mark.slow

OWNER = """
import os, sys, threading, time
from pathlib import Path
from host_driver.emulated import EmulatedAgent, EmulatedOptions

def fork_and_tell(agent):
    if os.fork() == 0:
        os.read(0, 1)  # a worker that outlives its parent
        os._exit(0)
    print(agent, flush=True)

def tell_early():
    children = Path(f"/proc/{os.getpid()}/task/{os.getpid()}/children")
    while not (found := children.read_text().split()):
        time.sleep(0.01)
    fork_and_tell(found[0])

if sys.argv[1] == "starting":
    threading.Thread(target=tell_early).start()
agent = EmulatedAgent(EmulatedOptions(capacity=16 << 20))
if sys.argv[1] == "serving":
    fork_and_tell(agent.pid)
os.read(0, 1)
"""


@pytest.mark.parametrize("when", ["starting", "serving"])
def test_an_agent_ends_with_its_owner_and_not_with_his_workers(when: str, tmp_path: Path) -> None:
    # With an empty folder for kernels it compiles, for minutes.
    folder = {"KVLANE_CACHE_DIR": str(tmp_path)} if when == "starting" else {}
    owner = subprocess.Popen(
        [sys.executable, "-c", OWNER, when],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        env=environment(**folder),
    )
    assert owner.stdin is not None
    assert owner.stdout is not None
    try:
        agent = int(owner.stdout.readline())
        owner.kill()
        owner.wait()
        assert has_ended(agent)
    finally:
        owner.stdin.close()
        owner.stdout.close()


INTERRUPTED = """
import os, signal, time
import host_driver

signal.signal(signal.SIGINT, signal.default_int_handler)
with host_driver.connect_sync("emulated:?capacity=16MiB") as dpu:
    try:
        os.killpg(0, signal.SIGINT)  # as a terminal does for Ctrl-C, and Jupyter
        time.sleep(60)
    except KeyboardInterrupt:
        print("interrupted")
    for _ in range(100):
        dpu.match([bytes(32)])
    print("goes on")
"""


def test_an_interrupt_is_for_the_program_and_not_for_its_agent() -> None:
    assert output_of(INTERRUPTED, start_new_session=True) == "interrupted\ngoes on\n"
