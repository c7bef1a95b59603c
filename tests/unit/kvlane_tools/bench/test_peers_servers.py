"""Servers of several processes: their processor time, and their end."""

import sys
from contextlib import closing
from pathlib import Path

from kvlane_tools.bench.peers.servers import GroupServer, ProcessClocks
from tests.support.waiting import wait_until

PARENT_AND_BUSY_CHILD = """
import os, signal, time
if os.fork() == 0:
    while time.process_time() < 0.1:
        pass
    print(os.getpid(), "done", flush=True)
signal.pause()
"""


def has_ended(pid):
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"
    except OSError:
        return True


def test_a_servers_child_is_counted_and_ends_with_it():
    command = [sys.executable, "-S", "-c", PARENT_AND_BUSY_CHILD]
    with closing(GroupServer("forking", command, {})) as server:
        wait_until(lambda: server.last_output().endswith("done"))
        child = int(server.last_output().split()[-2])
        clocks = ProcessClocks({"server": server.pid})
        seconds = clocks.read_s()
    (child_name,) = seconds.keys() - {"server"}
    assert child_name.startswith("server: python")
    assert seconds[child_name] >= 0.1
    wait_until(lambda: has_ended(child))
    assert clocks.read_s()["server"] == seconds["server"]
