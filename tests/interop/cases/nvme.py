"""Linux's NVMe host, nvme-cli and Mooncake against the agent's NVMe over Fabrics target."""

from __future__ import annotations

import json
import random
import re
import shlex
import subprocess
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from dpu_agent.config.nvmeof import DEFAULT_NQN
from kvlane.errors import KvlaneError
from kvlane_tools.bench.peers.processes import PEERS_FOLDER
from kvlane_tools.nvme_host import Kv, NvmeHost, Status
from tests.interop.cases.kv import agent_at
from tests.interop.ends import EMULATOR, ROOT, RXE, Ends
from tests.interop.network import GUEST_IPV4, HOST_IPV4, TAP
from tests.interop.report import MismatchError, Report, require
from tests.support.nvmeof.nvme import chap_key

HOST_NQN, PORT, DEVICE = "nqn.2026-12.local.kvlane:guest", 4420, "/dev/ng0n1"
_DIRECTION = "Linux to agent"
_STORE = {"capacity_bytes": 256 << 20, "block_bytes": 8 << 20}
_PATIENCE_S = 900.0
_PREPARE = f"""modprobe nvme-tcp; modprobe nvme-rdma; mkdir -p /etc/nvme
echo {HOST_NQN} > /etc/nvme/hostnqn; echo 6b766c61-6e65-4000-8000-000000000001 > /etc/nvme/hostid"""
_AWAIT_DEVICE = f"for i in $(seq 100); do [ -c {DEVICE} ] && exit 0; sleep 0.2; done; exit 1"


def shell(ends: Ends, script: str, *, may_fail: bool = False) -> str:
    """Run a script in the guest, and return its output."""
    program = ends.rxe.call("start", words=["sh", "-c", f"exec > /exchange/said 2>&1\n{script}"])
    give_up_s = time.monotonic() + _PATIENCE_S
    while ends.rxe.call("is_running", program=program) and time.monotonic() < give_up_s:
        time.sleep(0.05)
    status = ends.rxe.call("finish", program=program, within_s=1.0)["status"]
    said = (ends.exchange / "said").read_text(errors="replace")
    require(may_fail or status == 0, f"{script}\nended with {status}: {said[-3000:]!r}")
    return said


@contextmanager
def _target(ends: Ends, nvmeof: dict[str, object], **sections: object) -> Iterator[None]:
    ends.stop_emulator()
    listen = [f"{transport}://{HOST_IPV4}:{PORT}" for transport in ("tcp", "rdma")]
    with agent_at(ends, EMULATOR, store=_STORE, nvmeof={"listen": listen, **nvmeof}, **sections):
        yield


def _connect(ends: Ends, transport: str, options: str = "", *, may_fail: bool = False) -> str:
    words = f"nvme connect -t {transport} -a {HOST_IPV4} -s {PORT} -n {DEFAULT_NQN} {options}"
    return shell(ends, f"{words} && {{ {_AWAIT_DEVICE}; }}", may_fail=may_fail)


def _disconnect(ends: Ends) -> None:
    shell(ends, f"nvme disconnect -n {DEFAULT_NQN}; [ ! -e {DEVICE} ]")


def passthru(
    ends: Ends, opcode: Kv, key: bytes, value: bytes = b"", room: int = 0, options: int = 0
) -> tuple[int, int, bytes]:
    """Run `nvme io-passthru`; return the status, the result and the data that came."""
    dwords = (int.from_bytes(key[at : at + 4], "little") for at in range(0, 16, 4))
    words = [f"--cdw{n}={dword}" for n, dword in zip((2, 3, 14, 15), dwords, strict=True)]
    nbytes = len(value) or room
    words += f"--opcode={opcode:d}", f"--cdw10={nbytes}", f"--cdw11={len(key) | options}"
    (ends.exchange / "value").write_bytes(value)
    if nbytes:
        words += f"--data-len={nbytes}", "--write --input-file=value" if value else "--read -b"
    into = "> value" if room else ""
    script = f"cd /exchange; nvme io-passthru {DEVICE} -n 1 {' '.join(words)} {into}"
    said = shell(ends, script, may_fail=True)
    if found := re.search(r"NVMe status: .*\((0x[0-9a-f]+)\)", said):
        return int(found[1], 16) & 0x7FF, 0, b""
    found = re.search(r"Success and result: (0x[0-9a-f]+)", said)
    require(found, f"nvme io-passthru said {said!r}")
    result = int(found[1], 16)
    return 0, result, (ends.exchange / "value").read_bytes()[: result or room] if room else b""


def _expect(got: object, wanted: object) -> None:
    require(got == wanted, f"{str(got)[:200]}, and not {str(wanted)[:200]}")


def _commands(ends: Ends, longest: int) -> None:
    rng, key, done = random.Random(longest), bytes(range(1, 17)), (0, 0, b"")
    _expect(passthru(ends, Kv.EXIST, key)[0], Status.KEY_DOES_NOT_EXIST)
    _expect(passthru(ends, Kv.RETRIEVE, key, room=512)[0], Status.KEY_DOES_NOT_EXIST)
    _expect(passthru(ends, Kv.STORE, key, b"x", options=1 << 8)[0], Status.KEY_DOES_NOT_EXIST)
    for nbytes in 5, 4096, 100_001, longest:
        _expect(passthru(ends, Kv.STORE, key, value := rng.randbytes(nbytes)), done)
        _expect(passthru(ends, Kv.RETRIEVE, key, room=longest), (0, nbytes, value))
    _expect(passthru(ends, Kv.RETRIEVE, key, room=4096), (0, longest, value[:4096]))
    _expect(passthru(ends, Kv.STORE, key, b"x", options=1 << 9)[0], Status.KEY_EXISTS)
    _expect(passthru(ends, Kv.STORE, b"", b"x")[0], Status.INVALID_KEY_SIZE)
    _expect(passthru(ends, Kv.STORE, b"\xff"), done)
    _expect(passthru(ends, Kv.EXIST, b"\xff"), done)
    listed = b"\2\0\0\0\x10\0" + key + b"\0\0\1\0\xff\0"
    _expect(passthru(ends, Kv.LIST, key, room=len(listed)), (0, 0, listed))
    for each in key, b"\xff":
        _expect(passthru(ends, Kv.DELETE, each), done)
        _expect(passthru(ends, Kv.DELETE, each)[0], Status.KEY_DOES_NOT_EXIST)
    identify = "nvme admin-passthru /dev/nvme0 -o 6 -n 1 --cdw10=5 --cdw11=0x1000000 -l 4096 -r -b"
    shell(ends, f"{identify} > /exchange/value")
    _expect((ends.exchange / "value").read_bytes()[72:80], b"\x10\0\0\0\0\0\x80\0")


def run(ends: Ends, report: Report) -> None:
    """Discovery, every command, keep-alive, and a restart of the agent, over both transports."""
    shell(ends, _PREPARE)
    files = ends.exchange.parent / "nvme-files"
    files.mkdir()
    nvmeof = {"namespaces": {"nvme": {"hosts": [HOST_NQN], "persistent": True}}}
    nvme = {"directories": str(files), "capacity_bytes": 512 << 20, "segment_bytes": 32 << 20}
    for transport, options, longest in (("tcp", "-g -G", 8 << 20), ("rdma", "", 1 << 20)):
        kept = random.Random(transport).randbytes(70_000)
        with _target(ends, nvmeof, nvme=nvme):
            with report.cell("NVMe discover", transport, _DIRECTION):
                words = f"nvme discover -t {transport} -a {HOST_IPV4} -s {PORT} -o json"
                records = json.loads(shell(ends, words))["records"]
                found = [(each["trtype"], each["traddr"], each["subnqn"]) for each in records]
                _expect(found, [(each, HOST_IPV4, DEFAULT_NQN) for each in ("tcp", "rdma")])
            with report.cell("NVMe connect", transport, _DIRECTION):
                _connect(ends, transport, f"{options} --keep-alive-tmo=2 --reconnect-delay=1")
            with report.cell("NVMe commands", transport, _DIRECTION, longest):
                _commands(ends, longest)
                _expect(passthru(ends, Kv.STORE, b"kept", b"old")[0], 0)
                _expect(passthru(ends, Kv.STORE, b"kept", kept)[0], 0)
            with report.cell("NVMe keep-alive", transport, _DIRECTION):
                _expect(shell(ends, "sleep 6; cat /sys/class/nvme/nvme0/cntlid"), "2\n")
                _expect("NVMe:" in (ends.exchange / "agent.log").read_text(), False)
        with _target(ends, nvmeof, nvme=nvme):  # the first was killed
            with report.cell("NVMe restart", transport, _DIRECTION):
                is_back = "grep -qx live state && ! grep -qx 2 cntlid"
                again = f"for i in $(seq 120); do {is_back} && exit 0; sleep 1; done; exit 1"
                shell(ends, f"cd /sys/class/nvme/nvme0; {again}")
                _expect(passthru(ends, Kv.RETRIEVE, b"kept", room=1 << 17), (0, len(kept), kept))
                _expect(passthru(ends, Kv.DELETE, b"kept")[0], 0)
            with report.cell("NVMe disconnect", transport, _DIRECTION):
                _disconnect(ends)


def run_on_pyverbs(ends: Ends, report: Report) -> None:
    """The target in the guest on soft-RoCE, and our own host on the emulated NIC."""
    ends.stop_emulator()
    address, wire = f"rdma://{GUEST_IPV4}:{PORT}", {"link": "raw", "interface": TAP}
    with (
        report.cell("NVMe on pyverbs", "rdma", "emulator to rxe"),
        agent_at(ends, RXE, store=_STORE, nvmeof={"listen": address}),
    ):
        try:
            for nbytes in 5, 100_001, 1 << 20:
                with NvmeHost(address, device_options=wire) as host:
                    host.store(b"key", value := random.Random(nbytes).randbytes(nbytes))
                    _expect(host.retrieve(b"key"), (value, nbytes))
                    _expect((host.list_keys(), host.delete(b"key")), ([b"key"], True))
        except KvlaneError as error:
            raise MismatchError(str(error)) from error
        closed = "for i in $(seq 50); do [ $(grep -c 'closed by the NVMe' agent.log) = 3 ]"
        shell(ends, f"cd /exchange; {closed} && exit 0; sleep 0.2; done; exit 1")


def run_authentication(ends: Ends, report: Report) -> None:
    """DH-HMAC-CHAP with the host of Linux 6.12."""
    shell(ends, _PREPARE)
    own, other = chap_key(1), chap_key(2)
    made = shell(ends, f"nvme gen-dhchap-key --hmac=2 --key-length=48 --nqn={HOST_NQN}").strip()
    (path := ends.exchange / "keys").write_text(f"{HOST_NQN} {made}\n{DEFAULT_NQN} {own}\n")
    tries = (
        ("right key", "tcp", f"-S {made}", True),
        ("right key", "rdma", f"-S {made}", True),
        ("both keys", "tcp", f"-S {made} -C {own}", True),
        ("wrong key", "tcp", f"-S {other}", False),
        ("no key", "tcp", "", False),
        ("wrong target key", "tcp", f"-S {made} -C {other}", False),
    )
    with _target(ends, {"keys_file": str(path)}):
        for name, transport, options, connects in tries:
            with report.cell(f"NVMe {name}", transport, _DIRECTION):
                said = _connect(ends, transport, options, may_fail=not connects)
                _expect(shell(ends, f"ls {DEVICE}", may_fail=True) == f"{DEVICE}\n", connects)
                if connects:
                    _expect(passthru(ends, Kv.STORE, b"key", b"value")[0], 0)
                    _expect(passthru(ends, Kv.RETRIEVE, b"key", room=4096), (0, 5, b"value"))
                    _disconnect(ends)
                require(connects or "ailed" in said, f"nvme connect said {said!r}")
        with report.cell("NVMe refusal's log", "", _DIRECTION):
            _expect((ends.exchange / "agent.log").read_text().count("WRONG_KEY"), 1)


def install_mooncake() -> None:
    """Install Mooncake's wheel beside the benchmarks' other peers, unless it is there."""
    if not (PEERS_FOLDER / "bin/mooncake_master").exists():
        subprocess.run([ROOT / "scripts/install-bench-peers", "--wheels-only"], check=True)


def run_mooncake(ends: Ends, report: Report) -> None:
    """Mooncake Store keeps 1,000 objects on the device."""
    shell(ends, _PREPARE)
    with _target(ends, {}), report.cell("Mooncake, 1,000", "tcp", _DIRECTION):
        _connect(ends, "tcp", "--keep-alive-tmo=120")
        program = PEERS_FOLDER / "bin/python", Path(__file__).with_name("mooncake_on_nvme.py")
        said = shell(ends, shlex.join(map(str, (*program, DEVICE))))
        require("all right" in said, said[-2000:])
        with NvmeHost(f"tcp://{HOST_IPV4}:{PORT}") as host:
            keys = host.list_keys(nbytes=1 << 20)
            require(len(keys) >= 1000, f"the device has only {len(keys)} values")
            # Mooncake's removal leaves the values on the device.
            _expect(passthru(ends, Kv.DELETE, keys[0])[0], 0)
            _expect((sum(map(host.delete, keys)), host.list_keys()), (len(keys) - 1, []))
        _disconnect(ends)
