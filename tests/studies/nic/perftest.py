"""``perftest``: unmodified C programs on emulated devices, against the transport engine itself.

Both sides use two NICs on the udp link, and perftest's default size and depths. The reference
spins on two processors and works on its own memory. It needs no copies between processes, so the
ratios have no target. The programs for 64 KiB also run with and without the sanitizer,
and ``ib_write_bw`` with and without ``--aes_xts``. Its two ratios have targets.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import time
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing
from ctypes import CDLL, c_ulong
from functools import partial
from pathlib import Path
from subprocess import DEVNULL

import numpy as np

from emulator.devices.config import FabricConfig
from emulator.engines.keys import WRAPPED
from emulator.ibverbs.server import DeviceServer
from emulator.link.addressing import VirtualAddressing
from emulator.link.udp import UdpLink
from emulator.nic.assembly import NicParts, assemble_nic
from emulator.nic.softnic import SoftNic
from emulator.roce.state import MAX_RD_ATOMIC
from kvlane.base.system.processors import keep_apart
from kvlane.errors import KvlaneError
from kvlane.kernels.jit.folder import child_environment
from kvlane.transport.verbs.enums import Mtu, WrOpcode
from kvlane.transport.verbs.records import RECV_WR, WC, RecordArray, new_records
from kvlane_tools.bench.report import Goal, MissingPeer, Report, summarise
from kvlane_tools.bench.rounds import Progress, alternate
from kvlane_tools.ports import reserved_port
from tests.studies.data_path.transfer import GBPS
from tests.studies.nic._verbs_kernels import keep_busy
from tests.studies.nic.engine import BareEnd
from tests.studies.nic.perftest_keys import AES_XTS_OPTIONS, key_folder

NAME = "perftest"
PROGRAMS = {
    "ib_write_bw": (WrOpcode.RDMA_WRITE, 65536),
    "ib_read_bw": (WrOpcode.RDMA_READ, 65536),
    "ib_send_bw": (WrOpcode.SEND, 65536),
    "ib_atomic_bw": (WrOpcode.ATOMIC_FETCH_AND_ADD, 8),
}
_SENDS, _RECEIVES = 128, 512
_PATIENCE_S = 120
_ENGINE, _WORD_COPIES = "the transport engine", "word-copies"
_SANITIZED, _PLAIN = "sanitized", "without the sanitizer"
_ENCRYPTED, _UNENCRYPTED = "aes-xts", "without --aes_xts"
_CIPHER_GOAL = Goal(0.7)
_SANITIZER_GOALS = {"ib_write_bw": Goal(0.6)}
_WORD_BYTES, _LINE_BYTES = 8, 64


def run(rounds: int, progress: Progress, messages: int = 20_000, seconds: float = 0.5) -> Report:
    """Measure each program with ``messages``, and its reference for ``seconds``."""
    report = Report()
    if not all(map(shutil.which, PROGRAMS)):
        report.miss([MissingPeer(NAME, "apt install perftest")])
        return report
    with DeviceServer(FabricConfig(devices=2)) as server:
        for program, (opcode, nbytes) in PROGRAMS.items():
            sides = {
                program: partial(_program_gbps, server, program, messages),
                _ENGINE: partial(_engine_gbps, opcode, nbytes, seconds),
            }
            if opcode is WrOpcode.ATOMIC_FETCH_AND_ADD:
                sides[_WORD_COPIES] = partial(_word_copies_gbps, seconds)
            values = alternate(rounds, sides, progress, report)
            reference = _ENGINE, values.pop(_ENGINE)
            for name, ours in values.items():
                report.results.append(summarise(f"{NAME}-{name}", GBPS, ours, *reference))
        with DeviceServer(FabricConfig(devices=2, sanitize=True)) as sanitized:
            for program in list(PROGRAMS)[:3]:
                servers = {_SANITIZED: sanitized, _PLAIN: server}
                sides = {
                    n: partial(_program_gbps, s, program, messages) for n, s in servers.items()
                }
                values = alternate(rounds, sides, progress, report)
                name, reference = f"{NAME}-{program}-{_SANITIZED}", (_PLAIN, values[_PLAIN])
                goal = _SANITIZER_GOALS.get(program)
                report.results.append(summarise(name, GBPS, values[_SANITIZED], *reference, goal))
    _compare_cipher(report, rounds, progress, messages)
    return report


def _compare_cipher(report: Report, rounds: int, progress: Progress, messages: int) -> None:
    program, config = "ib_write_bw", FabricConfig(devices=2, like="bluefield-3", key_import=WRAPPED)
    with DeviceServer(config) as server, key_folder() as keys:
        plain = partial(_program_gbps, server, program, messages)
        options = [option.format(keys=keys) for option in (*AES_XTS_OPTIONS, "--encrypt_on_tx")]
        sides = {_ENCRYPTED: partial(plain, options), _UNENCRYPTED: plain}
        values = alternate(rounds, sides, progress, report)
    name, reference = f"{NAME}-{program}-{_ENCRYPTED}", (_UNENCRYPTED, values[_UNENCRYPTED])
    report.results.append(summarise(name, GBPS, values[_ENCRYPTED], *reference, _CIPHER_GOAL))


def _word_copies_gbps(seconds: float) -> float:
    """Time ``process_vm_writev`` alone, for perftest's words. Each atomic needs it at both ends."""
    memory, write = np.ones((MAX_RD_ATOMIC, _LINE_BYTES), np.uint8), CDLL(None).process_vm_writev
    words = [(row.ctypes.data, _WORD_BYTES) for row in memory]
    vectors = np.array([(memory.ctypes.data, _WORD_BYTES * len(words)), *words], np.int64)
    arguments = vectors.ctypes.data, 1, vectors[1:].ctypes.data, len(words), 0
    call = partial(write, os.getpid(), *map(c_ulong, arguments))
    copied_bytes, stop_s = 0, time.perf_counter() + seconds
    while time.perf_counter() < stop_s:
        copied_bytes += max(call(), 0)
    return copied_bytes / seconds / 1e9


def _program_gbps(
    server: DeviceServer, program: str, messages: int, options: Sequence[str] = ()
) -> float:
    environment = server.environment(child_environment())
    with reserved_port() as port, ExitStack() as undo:
        words = [program, "--CPU-freq", "--noPeak", f"--iters={messages}", f"--port={port}"]
        words += options
        first = subprocess.Popen(words, env=environment, stdout=DEVNULL, stderr=DEVNULL)
        undo.enter_context(first)
        undo.callback(first.kill)
        while first.poll() is None and not _listens(port):
            time.sleep(0.01)
        words += [f"--ib-dev={server.ports[1].device.name}", "127.0.0.1"]
        done = subprocess.run(
            words, env=environment, capture_output=True, text=True, timeout=_PATIENCE_S
        )
    row = re.search(rf"^ (\d+) +{messages} .*\s([\d.]+)\s*$", done.stdout, re.M)
    if done.returncode or row is None:
        raise KvlaneError(f"{program} has failed ({done.stderr.strip()}); try it by kvlane run")
    return int(row[1]) * float(row[2]) / 1000  # bytes times million messages a second


def _listens(port: int) -> bool:
    tables = (path.read_text() for path in Path("/proc/net").glob("tcp*"))
    return any(re.search(rf":{port:04X} 0+:0000 0A", table) for table in tables)


def _engine_gbps(opcode: WrOpcode, nbytes: int, seconds: float) -> float:
    sender, receiver = (ThreadPoolExecutor(1, "", keep_apart, (n, 2)) for n in range(2))
    with ExitStack() as undo, sender, receiver:
        nics, ends = [], []
        for seed in range(2):
            link = UdpLink("127.0.0.1", 0, addressing=VirtualAddressing())
            nics.append(undo.enter_context(closing(assemble_nic(link, NicParts(), seed))))
            with nics[-1].engine() as engine:
                ends.append(BareEnd(engine, _RECEIVES))
        for end, peer in ends, ends[::-1]:
            end.connect(peer, Mtu.MTU_4096)
        receives = new_records(RECV_WR, _RECEIVES)
        receives.local_addr, receives.length, receives.lkey = ends[1].addr, nbytes, ends[1].key
        sends = ends[0].requests(ends[1], opcode, nbytes, _SENDS)
        _drive(nics[0], ends[0], sends, 0)  # loads the kernels
        until_ns = time.monotonic_ns() + int(seconds * 1e9)
        receiver.submit(_drive, nics[1], ends[1], receives, until_ns)
        completed = sender.submit(_drive, nics[0], ends[0], sends, until_ns).result()
        return completed * nbytes / seconds / 1e9


def _drive(nic: SoftNic, end: BareEnd, requests: RecordArray, until_ns: int) -> int:
    with nic.engine() as engine:
        handles = engine.qps.number(end.qp), engine.cqs.number(end.cq)
        completions, sends = new_records(WC, len(requests)), requests.dtype != RECV_WR
        return keep_busy(nic.calls, *handles, requests.ctypes.data, completions, sends, until_ns)
