"""Runs in the guest as root: the agent's unit, as an operator uses it, and what becomes of blocks.

Each check prints a line that ``tests.systemd`` reads. They go on from each other, in this order.
"""

from __future__ import annotations

import subprocess
import time
import traceback
from collections.abc import Callable
from pathlib import Path

UNIT = "kvlane-agent"
TARGET = "127.0.0.1:50057"
CONFIG = Path("/etc/kvlane/agent.yaml")
DROP_INS = Path(f"/etc/systemd/system/{UNIT}.service.d")
BLOCK_BYTES, BLOCKS = 65536, 16
LIMIT_S = 600
MOST_EXPOSED = 3.0
"""The highest score of 10 from ``systemd-analyze security``; "OK" ends at 5."""


def run(*command: str) -> str:
    """Run a command that must succeed, and return its output."""
    done = subprocess.run(command, capture_output=True, text=True, timeout=LIMIT_S)
    assert done.returncode == 0, f"{' '.join(command)}: {done.stdout[-800:]}{done.stderr[-800:]}"
    return done.stdout + done.stderr


def systemctl(*words: str) -> str:
    """A command for the agent's unit."""
    return run("systemctl", *words, UNIT)


def shown(name: str) -> str:
    """A property of the unit."""
    return run("systemctl", "show", "--value", "-p", name, UNIT).strip()


def wait_for_start(former_pid: str) -> None:
    """Wait until the unit has started another process, and that one serves."""
    deadline = time.monotonic() + LIMIT_S
    while shown("MainPID") in (former_pid, "0") or shown("ActiveState") != "active":
        assert time.monotonic() < deadline, systemctl("status", "--no-pager", "--lines=30")
        time.sleep(1)


def blocks_are_there(first: int, *, store: bool = False) -> None:
    """Find blocks with their bytes, after storing them if that is wanted."""
    import host_driver

    config = host_driver.DriverConfig(control_timeout_ms=120_000, operation_timeout_ms=300_000)
    with host_driver.connect_sync(TARGET, config=config) as dpu:
        tokens = list(range(first, first + BLOCKS * 16))
        keys = host_driver.block_chain(dpu.root_key, tokens, 16)
        blocks = [bytes([first % 251 + number]) * BLOCK_BYTES for number in range(BLOCKS)]
        if store:
            dpu.store(keys, blocks)
        found = dpu.match(keys)
        assert found == BLOCKS, f"{found} of {BLOCKS} blocks are there"
        into = dpu.alloc(BLOCKS * BLOCK_BYTES).reshape(BLOCKS, BLOCK_BYTES)
        dpu.retrieve(keys, into=into)
        assert [row.tobytes() for row in into] == blocks, "other bytes came back"


def unit_is_valid() -> None:
    said = run("systemd-analyze", "verify", f"/etc/systemd/system/{UNIT}.service")
    assert not said.strip(), said


def unit_is_confined() -> None:
    said = run("systemd-analyze", "security", "--no-pager", UNIT).strip().splitlines()[-1]
    print(f"kvlane-check: {said}", flush=True)
    score = float(said.partition(": ")[2].split()[0])
    assert score <= MOST_EXPOSED, said


def start_returns_when_hosts_are_served() -> None:
    systemctl("enable", "--now")
    run("/opt/kvlane/bin/kvlane", "status")
    blocks_are_there(0, store=True)


def another_user_is_served_once_it_is_trusted() -> None:
    status = "runuser", "-u", "nobody", "--", "/opt/kvlane/bin/kvlane", "status"
    refused = subprocess.run(status, capture_output=True, text=True, timeout=LIMIT_S)
    assert "security.trusted_users" in refused.stderr, refused.stdout + refused.stderr
    CONFIG.write_text(CONFIG.read_text().replace("trusted_users: []", "trusted_users: [nobody]"))
    systemctl("restart")
    run(*status)


def blocks_outlive_a_restart() -> None:
    systemctl("restart")
    blocks_are_there(0)


def a_stop_takes_the_time_that_memory_needs() -> None:
    """More than the unit gives it: the agent asks for it."""
    drop_in("short", "[Service]\nTimeoutStopSec=100ms\n")
    systemctl("restart")
    blocks_are_there(10_000, store=True)
    systemctl("stop")
    assert shown("Result") == "success", shown("Result")
    systemctl("start")
    blocks_are_there(10_000)


def what_policies_learn_is_kept() -> None:
    assert list(Path("/var/lib/kvlane/learnt").glob("*.learnt"))


def a_reload_keeps_the_process() -> None:
    pid = shown("MainPID")
    CONFIG.write_text(CONFIG.read_text().replace("spin_us: 50", "spin_us: 40"))
    systemctl("reload")
    blocks_are_there(10_000)
    run("journalctl", "--sync")
    assert "reloaded; changed: data.spin_us" in run("journalctl", "--no-pager", "-u", UNIT)
    assert shown("MainPID") == pid


def it_comes_back_after(signal_name: str) -> Callable[[], None]:
    def check() -> None:
        pid = shown("MainPID")
        run("systemctl", "kill", "--kill-whom=main", f"--signal={signal_name}", UNIT)
        wait_for_start(pid)
        blocks_are_there(10_000)

    return check


def files_may_lie_on_a_device_of_their_own() -> None:
    """As docs/deploy.md says, with a file system in memory for the device."""
    run("useradd", "--system", "kvlane")
    device = Path("/mnt/nvme0")
    device.mkdir()
    run("mount", "-t", "tmpfs", "-o", "size=1200m", "tmpfs", str(device))
    run("install", "-d", "-o", "kvlane", "-g", "kvlane", str(device / "kvlane"))
    drop_in("nvme", Path("/srv/nvme.conf").read_text())
    text = CONFIG.read_text()
    CONFIG.write_text(text.replace("/var/lib/kvlane/blocks", str(device / "kvlane")))
    systemctl("restart")
    blocks_are_there(20_000, store=True)
    systemctl("restart")
    blocks_are_there(20_000)
    assert list((device / "kvlane").glob("segment-*"))


def a_configuration_that_cannot_work_ends_it_for_good() -> None:
    systemctl("stop")
    CONFIG.write_text("store: {policy: none}\n")
    started = subprocess.run(["systemctl", "start", UNIT], capture_output=True, timeout=LIMIT_S)
    assert started.returncode != 0, "systemctl start has not noticed"
    assert (shown("ActiveState"), shown("ExecMainStatus")) == ("failed", "2")


def drop_in(name: str, text: str) -> None:
    DROP_INS.mkdir(exist_ok=True)
    (DROP_INS / f"{name}.conf").write_text(text)
    run("systemctl", "daemon-reload")


CHECKS: dict[str, Callable[[], None]] = {
    "the unit is valid": unit_is_valid,
    "the unit is confined": unit_is_confined,
    "start returns when hosts are served": start_returns_when_hosts_are_served,
    "another user is served once it is trusted": another_user_is_served_once_it_is_trusted,
    "blocks outlive a restart": blocks_outlive_a_restart,
    "a stop takes the time that memory needs": a_stop_takes_the_time_that_memory_needs,
    "what policies learn is kept": what_policies_learn_is_kept,
    "a reload keeps the process": a_reload_keeps_the_process,
    "it comes back after SIGKILL": it_comes_back_after("SIGKILL"),
    "files may lie on a device of their own": files_may_lie_on_a_device_of_their_own,
    "a wrong configuration ends it for good": a_configuration_that_cannot_work_ends_it_for_good,
}


def main() -> None:
    for name, check in CHECKS.items():
        begin = time.monotonic()
        try:
            check()
            verdict = "passed"
        except Exception:
            traceback.print_exc()
            print(run("journalctl", "--no-pager", "-n", "25", "-o", "cat", "-u", UNIT), flush=True)
            verdict = "failed"
        print(f"kvlane-check: {verdict}: {name} ({time.monotonic() - begin:.0f} s)", flush=True)
    print("kvlane-check: end", flush=True)


if __name__ == "__main__":
    main()
