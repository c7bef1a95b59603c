"""All checks of ``kvlane doctor``. They leave the machine as it is, and no packet leaves it."""

from __future__ import annotations

import os
import re
import resource
import shutil
import socket
import tempfile
from collections.abc import Iterator
from pathlib import Path

from dpu_agent.base.descriptors import PER_HOST
from dpu_agent.base.locked_memory import has_emulated_devices, has_ipc_lock, lock_limit_bytes
from dpu_agent.base.memory_left import memory_left_bytes, numbers_in
from dpu_agent.base.report.units import bytes_text
from dpu_agent.core.agent_memory import (
    LOCK_REMEDY,
    lanes_of,
    locked_memory,
    peak_memory,
    unplanned_offload_bytes,
)
from dpu_agent.core.open_tiers import top_shape
from dpu_agent.offload.libraries import slow_algorithms
from dpu_agent.tiers.ssd.nvme import segment_bytes_of
from kvlane.base.system.descriptors import pidfd_open
from kvlane.base.system.processors import text_of
from kvlane.errors import ConfigError
from kvlane.kernels.jit import folder, shipped
from kvlane.kernels.jit.ahead import is_compiled
from kvlane.kernels.native.symbols import LIBCRYPTO_VARIABLE, libcrypto_release
from kvlane.kernels.warm_ups import AGENT
from kvlane_tools.diagnosis.engines.check import check_engines
from kvlane_tools.diagnosis.findings import (
    NOTE,
    OK,
    PROBLEM,
    WARNING,
    ExaminedMachine,
    Finding,
    judged,
)
from kvlane_tools.diagnosis.rdma import check_rdma

_BESIDE_FILES = 128
_SOCKET_BYTES = 4 << 20
_CACHE_BYTES = 20_000_000
_UDP_OPTIONS = {"UDP_SEGMENT": 103, "UDP_GRO": 104}


def examine(machine: ExaminedMachine) -> list[Finding]:
    """Run all checks."""
    from kvlane_tools.diagnosis.start import check_start  # it imports most of the agent

    resources = _memory, _huge_pages, _memlock, _open_files
    software = _linux, _folders, _kernel_cache, _steps, _openssl, check_start
    checks = *resources, check_rdma, check_engines, *software
    return [finding for check in checks for finding in check(machine)]


def _memory(machine: ExaminedMachine) -> Iterator[Finding]:
    config, lanes = machine.config, lanes_of(machine.config)
    try:
        peak = peak_memory(config, lanes)
    except ConfigError:
        return  # the offload profile has a finding of its own
    left = memory_left_bytes(machine.root) or 0
    found = f"{bytes_text(left)} left, the agent needs up to {bytes_text(peak.total_bytes)}"
    found += f" ({peak.parts_text()})"
    if unplanned_bytes := unplanned_offload_bytes(config, lanes):
        found += f", and {bytes_text(unplanned_bytes)} more if hosts ask for steps"
    is_emulated = config.hbm.capacity_bytes and config.hbm.memory == "host"
    sizes = "store.capacity_bytes" + (", hbm.capacity_bytes" if is_emulated else "")
    remedy = f"lower {sizes}, sessions.max_sessions or data.workers, unless the agent runs already"
    if peak.ssd_index_bytes:
        remedy = f"set nvme.mean_block_bytes, or {remedy}"
    level = NOTE if machine.agent_runs else WARNING
    yield judged(left >= peak.total_bytes, level, "memory", found, remedy)


def _huge_pages(machine: ExaminedMachine) -> Iterator[Finding]:
    switch = "sys/kernel/mm/transparent_hugepage/enabled"
    mode = "".join(re.findall(r"\[(\w+)]", text_of(machine.root / switch))) or "never"
    reserved = numbers_in(machine.root / "proc/meminfo").get("HugePages_Free", 0)
    found = f"transparent: {mode}; reserved and free: {reserved}"
    yield judged(mode != "never", WARNING, "huge pages", found, f"echo madvise > /{switch}")


def _memlock(machine: ExaminedMachine) -> Iterator[Finding]:
    try:
        locked = locked_memory(machine.config, lanes_of(machine.config))
    except ConfigError:
        return  # so have the device's options
    limit_bytes = lock_limit_bytes(machine.root)
    found = "unlimited" if limit_bytes is None else bytes_text(limit_bytes)
    if has_ipc_lock(machine.root):
        found = "unlimited for this process, which has CAP_IPC_LOCK"
    if not locked.total_bytes:
        yield Finding(OK, "memlock", f"{found}; only RDMA hardware locks memory")
        return
    found += f"; the agent locks up to {bytes_text(locked.total_bytes)}"
    found += f", {bytes_text(locked.store_bytes)} of it at the start"
    if limit_bytes is None or limit_bytes >= locked.total_bytes:
        yield Finding(OK, "memlock", found)
    elif has_emulated_devices(machine.root):
        yield Finding(NOTE, "memlock", found, f"for real devices, {LOCK_REMEDY}")
    else:
        level = PROBLEM if limit_bytes < locked.store_bytes else WARNING
        yield Finding(level, "memlock", found, LOCK_REMEDY)


def _open_files(machine: ExaminedMachine) -> Iterator[Finding]:
    config = machine.config
    shape = top_shape(config)
    segment_bytes = segment_bytes_of(config.nvme, shape.block_bytes, shape.nominal_bytes)
    segments = len(_directories(machine)) * config.nvme.capacity_bytes // segment_bytes
    wanted = segments + config.sessions.most_sessions() * PER_HOST + _BESIDE_FILES
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    found = f"{most:,} allowed, the agent needs {wanted:,}"
    yield judged(most >= wanted, PROBLEM, "open files", found, "raise ulimit -n, or LimitNOFILE=")


def _linux(machine: ExaminedMachine) -> Iterator[Finding]:
    lacking = [name for name in (*_UDP_OPTIONS, "pidfd") if not _has_feature(name)]
    found = f"lacks {', '.join(lacking)}" if lacking else "has UDP_SEGMENT, UDP_GRO and pidfd"
    yield judged(
        not lacking, WARNING, "Linux", found, "use Linux 5.3 or newer for the emulated NIC"
    )
    if not machine.uses_hardware:
        most = int(text_of(machine.root / "proc/sys/net/core/rmem_max") or 0)
        remedy = f"sysctl net.core.rmem_max={_SOCKET_BYTES} net.core.wmem_max={_SOCKET_BYTES}"
        yield judged(most >= _SOCKET_BYTES, WARNING, "UDP buffers", bytes_text(most), remedy)


def _has_feature(name: str) -> bool:
    try:
        if name in _UDP_OPTIONS:
            with socket.socket(type=socket.SOCK_DGRAM) as probe:
                probe.setsockopt(socket.IPPROTO_UDP, _UDP_OPTIONS[name], 0)
        else:
            os.close(pidfd_open(os.getpid()))
    except OSError:
        return False
    return True


def _directories(machine: ExaminedMachine) -> list[Path]:
    return [Path(name) for name in machine.config.nvme.directories.split(":") if name]


def _folders(machine: ExaminedMachine) -> Iterator[Finding]:
    disks = [path.stat().st_dev for path in _directories(machine) if os.path.isdir(path)]
    for path in _directories(machine):
        try:
            tempfile.TemporaryFile(dir=path).close()
            free = shutil.disk_usage(path).free // max(1, disks.count(path.stat().st_dev))
            room = free + sum(p.stat().st_size for p in path.glob("segment-*"))
        except OSError as error:
            remedy = "create the directory for the agent's user, and run this as that user or root"
            yield Finding(PROBLEM, "nvme", f"{path}: {error.strerror}", remedy)
            continue
        found, remedy = f"{path} has {bytes_text(room)}", "make room, or lower nvme.capacity_bytes"
        yield judged(room >= machine.config.nvme.capacity_bytes, WARNING, "nvme", found, remedy)


def _steps(_: ExaminedMachine) -> Iterator[Finding]:
    """Any host may ask for a step, so the agent's own pipeline does not decide."""
    if slow := slow_algorithms():
        found = f"Python runs {', '.join(slow)}, which is slow"
        yield Finding(WARNING, "steps", found, "; ".join(dict.fromkeys(slow.values())))


def _openssl(machine: ExaminedMachine) -> Iterator[Finding]:
    """Before 3.1, OpenSSL's AES-GCM lacks the code for AVX-512."""
    release, path = libcrypto_release(), machine.root / "proc/cpuinfo"
    flags = set(path.read_text().split()) if path.exists() else set()
    if release and release < (3, 1) and {"vaes", "avx512f"} <= flags:
        found = (
            f"release {release[0]}.{release[1]} encrypts at a fraction of this processor's speed"
        )
        remedy = (
            f"install a newer one, and set {LIBCRYPTO_VARIABLE} to the path of its libcrypto.so"
        )
        yield Finding(NOTE, "OpenSSL", found, remedy)


def _kernel_cache(_: ExaminedMachine) -> Iterator[Finding]:
    trouble = folder.refusal()
    if not trouble and shutil.disk_usage(folder.wanted()).free < _CACHE_BYTES:
        trouble = "the disk is full"
    found = f"{folder.wanted()}: {trouble}" if trouble else "writable"
    remedy = "set KVLANE_CACHE_DIR to a writable folder with 20 MB free"
    yield judged(not trouble or bool(shipped.sets()), WARNING, "cache folder", found, remedy)
    own = "compiled on this machine" if is_compiled(AGENT) else "none; the first start compiles"
    found = "from the wheel" if shipped.sets() else shipped.misfit() or own
    remedy = "install a wheel that fits, or run `kvlane compile` before the first start"
    yield judged(not shipped.misfit(), WARNING, "kernels", found, remedy)
