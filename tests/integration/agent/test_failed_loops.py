"""Each background loop of a real agent fails once, in the middle of its work, and goes on."""

import os
import re
from contextlib import closing

import pytest

from dpu_agent.security.audit_keys import make_key_pair
from dpu_agent.security.cluster_key_file import add_key
from host_driver.cluster import ClusterClient
from host_driver.control import ControlClient
from tests.support.agent_process import AgentProcess
from tests.support.backup.backups import disks, found, running, store, target_in
from tests.support.repository import SOURCE_ROOTS
from tests.support.waiting import wait_until

FAILS_ONCE = """
import asyncio, contextlib
from dpu_agent.base.supervisor import LoopThread, Supervisor

keep = Supervisor.keep

async def keep_failing(supervisor, name, loop):
    runs = []

    async def fails_once():
        runs.append(name)
        if len(runs) > 1:
            with open({restarts!r}, "a") as restarts:
                restarts.write(name + "\\n")
            return await loop()
        with contextlib.suppress(asyncio.TimeoutError):
            await asyncio.wait_for(loop(), 0.5)
        raise RuntimeError("planted")

    with open({starts!r}, "a") as starts:
        starts.write(name + "\\n")
    await keep(supervisor, name, fails_once)

Supervisor.keep = keep_failing
begin = LoopThread.__init__

def begin_failing(thread, name, work):
    runs = []

    def fails_once():
        runs.append(name)
        if len(runs) == 1:
            raise RuntimeError("planted")
        with open({threads!r}, "a") as threads:
            threads.write(name + "\\n")
        work()

    begin(thread, name, fails_once)

LoopThread.__init__ = begin_failing
"""
THREADS = {"audit", "compaction", "events", "lookups", "spans"}
LEAST_LOOPS = 27


@pytest.mark.slow
def test_each_failed_loop_is_a_condition_and_restarts(tmp_path, address):
    starts, restarts, target = (tmp_path / name for name in ("starts", "restarts", "target"))
    (threads := tmp_path / "threads").touch()
    text = FAILS_ONCE.format(starts=str(starts), restarts=str(restarts), threads=str(threads))
    (tmp_path / "sitecustomize.py").write_text(text)
    add_key(tmp_path / "keys")
    member = "--set=cluster.listen=127.0.0.1:0", f"--set=cluster.key_file={tmp_path}/keys"
    options = *member, *disks(tmp_path / "files"), target_in(target), "--set=backup.every_s=1"
    make_key_pair(tmp_path / "audit.key")
    options += (
        f"--set=audit.file={tmp_path}/audit.log",
        f"--set=audit.signing_key_file={tmp_path}/audit.key",
        f"--set=events.endpoint=ipc://{tmp_path}/news",
        f"--set=tracing.endpoint=http://{address}",
    )
    planted = {"PYTHONPATH": os.pathsep.join(map(str, (tmp_path, *SOURCE_ROOTS)))}
    with (
        AgentProcess("--capacity=8MiB", *options, environment=planted) as agent,
        closing(ControlClient(agent.control)) as control,
    ):
        wait_until(lambda: "reloads" in starts.read_text())  # the last to start
        names = set(starts.read_text().splitlines())
        assert len(names) >= LEAST_LOOPS

        def reported():
            return set(
                re.findall(r"'([a-z ]+)'", control.stats().conditions.get("loop_failed", ""))
            )

        wait_until(lambda: names <= reported())
        wait_until(lambda: restarts.exists() and set(restarts.read_text().splitlines()) == names)
        wait_until(lambda: set(threads.read_text().splitlines()) == THREADS)
        store(agent, range(5))
        wait_until(lambda: control.stats().device_counters["audit_records"])
        wait_until(lambda: list(target.glob("backups/2*")))
        with running(*member) as other:
            ClusterClient(other.control).join([agent.cluster])
            wait_until(lambda: found(other, range(5)) == list(range(5)))
