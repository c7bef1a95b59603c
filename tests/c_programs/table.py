"""The programs that must run on the emulated devices, and the result expected of each."""

from __future__ import annotations

import re
from dataclasses import dataclass, replace
from enum import Enum

from tests.studies.nic.perftest_keys import AES_XTS_OPTIONS

GIB = 1 << 30
LOSS = "drop=0.01"
WHEELS = MOONCAKE, NIXL = "mooncake-transfer-engine-non-cuda", "nixl-cu12"
CONDA_PACKAGE = "rdma-core"
BLUEFIELD = "bluefield-3"


class ProgramEnding(Enum):
    """How a run ended; the value is the text in reports."""

    WELL = "ends well"
    LAST_ACK_LOST = "delivers all, loses a last ACK"
    STALLS = "stalls"
    FAILS = "fails"


@dataclass(frozen=True)
class ProgramRow:
    """A program. Its commands may have ``{port}``, ``{wheel_python}``, ``{conda}``, ``{keys}``."""

    name: str
    package: str
    command: str
    prints: str
    """A pattern that the client's output must contain."""
    to_server_bytes: int = 0
    """The server's NIC must count at least so many received bytes."""
    to_client_bytes: int = 0
    server: str | None = "-p {port}"
    """Further arguments of the server; None if the program has only one end."""
    client: str = "-p {port} 127.0.0.1"
    faults: str = ""
    failure: str = ""
    """Faults of the client's first device, which must all happen. Both ends then have two."""
    like: str = "soft-roce"
    """With another profile, neither end may have a finding."""
    key_import: str = "plaintext"
    sanitizes: bool = False
    """Neither end may have a finding then, but for those that the faults cause."""
    mistake: str = ""
    """The kind of finding that the program deserves."""
    link_layer: str = "ethernet"
    expected: tuple[ProgramEnding, ...] = (ProgramEnding.WELL,)
    uses_cm: bool = False
    """The server listens through librdmacm, not on a TCP port."""
    is_quick: bool = True
    """The test suite runs this row too."""


def _with_loss(row: ProgramRow, *expected: ProgramEnding) -> ProgramRow:
    name = f"{row.name}, 1 % loss"
    return replace(row, name=name, faults=LOSS, expected=expected or row.expected)


def _strict(row: ProgramRow, like: str = "connectx") -> ProgramRow:
    return replace(
        row,
        name=f"{row.name}, like {like}",
        command=row.command.replace("kvlane0", "mlx5_0"),
        like=like,
        is_quick=row.name in ("ib_send_bw", "ib_write_bw --sl=3 --pkey_index=1, InfiniBand"),
    )


def _on_infiniband(row: ProgramRow, options: str = "") -> ProgramRow:
    return replace(
        row,
        name=f"{row.name}{options}, InfiniBand",
        command=row.command.replace(" -g 0", "") + options,
        link_layer="infiniband",
    )


def _pingpongs(kind: str, *under_loss: ProgramEnding) -> tuple[ProgramRow, ProgramRow]:
    name, rounds, nbytes = f"ibv_{kind}_pingpong", 300, 1024
    command = f"{name} -g 0 -n {rounds} -s {nbytes}"
    total = rounds * nbytes
    row = ProgramRow(name, "ibverbs-utils", command, rf"{rounds} iters in", total, total)
    return row, _with_loss(row, *under_loss)


def _perftest(name: str, nbytes: int = 65536, rounds: int = 1000) -> ProgramRow:
    size = "" if "atomic" in name else f" -s {nbytes}"
    totals = (0, rounds * nbytes) if "read" in name else (rounds * nbytes, 0)
    figures = rf"{nbytes}\s+{rounds}\s+\d"
    command = f"{name} -F -n {rounds}{size}"
    return ProgramRow(name, "perftest", command, figures, *totals, uses_cm="-R" in name)


def _encrypting(name: str, nbytes: int = 65536) -> ProgramRow:
    row = _perftest(name, nbytes, rounds=100)
    return replace(
        row,
        name=f"{name} --aes_xts",
        command=" ".join((row.command, *AES_XTS_OPTIONS)),
        like=BLUEFIELD,
        key_import="wrapped",
        is_quick=name == "ib_write_bw",
    )


def _ucx_perftest(test: str, options: str = "") -> ProgramRow:
    command = f"UCX_TLS=rc_v ucx_perftest -t {test} -s 1048576 -n 1024 -w 1{options}"
    totals = (0, GIB) if "get" in test else (GIB, 0)
    name = f"ucx_perftest {test}"
    return ProgramRow(name, "ucx-utils", command, r"Final:\s+1024 ", *totals, is_quick=False)


def _python(name: str, package: str, command: str, nbytes: int) -> ProgramRow:
    prints = re.escape(f"all {nbytes} bytes are right")
    row = ProgramRow(name, package, command, prints, nbytes, nbytes, "{port}", "{port} 127.0.0.1")
    return replace(row, is_quick=package not in WHEELS)


def _open_mpi(name: str, options: str) -> ProgramRow:
    """Both ranks share a device. Their options leave them no other transport."""
    nbytes = (1 << 25) - 1
    start = "mpirun --allow-run-as-root --oversubscribe --bind-to none -n 2 --mca btl self"
    command = f"{start} {options} /usr/bin/python3 -m tests.c_programs.mpi_exchange"
    prints = f"all {nbytes} bytes are right"
    row = ProgramRow(name, "openmpi-bin", command, prints, 2 * nbytes, server=None, client="")
    return replace(row, is_quick=False)


def _fi_pingpong(name: str, endpoint: str) -> ProgramRow:
    command, nbytes = f"fi_pingpong -p verbs -e {endpoint} -I 100 -S 4096 -c", 100 * 4096
    row = ProgramRow(name, "libfabric-bin", command, r"4k\s+100\s+=100", nbytes, nbytes)
    return replace(row, server="-B {port}", client="-P {port} 127.0.0.1")


_RELIABLE = ProgramEnding.WELL, ProgramEnding.LAST_ACK_LOST
_DEVINFO = ProgramRow(
    "ibv_devinfo", "ibverbs-utils", "ibv_devinfo -v", "PORT_ACTIVE", server=None, client=""
)
_RC = _pingpongs("rc")[0]
_RC_OVER_IPV4 = replace(_RC, name=f"{_RC.name} -g 1", command=_RC.command.replace("-g 0", "-g 1"))
_GIGABYTE = "{wheel_python} -m tests.c_programs.gigabyte"
_PYVERBS = "/usr/bin/python3 -m tests.c_programs.real_pyverbs"

_MOONCAKE = _python("Mooncake", MOONCAKE, f"{_GIGABYTE} mooncake", GIB)

_LENIENT_ROWS = (
    _DEVINFO,
    _with_loss(_DEVINFO),
    ProgramRow(
        "ibstat",
        "infiniband-diags",
        "/usr/sbin/ibstat",
        "State: Active",
        server=None,
        client="",
        is_quick=False,
    ),
    *_pingpongs("rc", *_RELIABLE),
    _RC_OVER_IPV4,
    replace(
        _RC,
        name=f"{_RC.name} of conda-forge",
        package=CONDA_PACKAGE,
        command=f"{{conda}}/bin/{_RC.command}",
        is_quick=False,
    ),
    *_pingpongs("srq", *_RELIABLE),
    *_pingpongs("uc", ProgramEnding.STALLS),
    *_pingpongs("ud", ProgramEnding.STALLS),
    _perftest("ib_write_bw"),
    replace(_with_loss(_perftest("ib_write_bw", rounds=200)), is_quick=False),
    _perftest("ib_read_bw"),
    _perftest("ib_send_bw"),
    _perftest("ib_send_bw --use-srq", 64),
    _perftest("ib_write_lat", 64, 100),
    _perftest("ib_atomic_bw", 8),
    _MOONCAKE,
    replace(_MOONCAKE, name="Mooncake, a port goes down", failure="port_down@post_send:2000"),
    replace(_MOONCAKE, name="Mooncake, a device fails", failure="device_fatal@post_send:2000"),
    _python("NIXL", NIXL, f"UCX_TLS=rc_v {_GIGABYTE} nixl", GIB),
    # Its send_last_iter writes the last flag into the buffer of the unfinished puts.
    replace(_ucx_perftest("ucp_put_bw"), mistake="changed_buffer"),
    _ucx_perftest("ucp_get"),
    _ucx_perftest("put_bw", " -x rc_verbs -d kvlane0:1 -D zcopy"),
    _perftest("ib_write_bw -R"),
    ProgramRow(
        "rping",
        "rdmacm-utils",
        "rping -a 127.0.0.1 -p {port} -C 100 -S 1024 -V -v",
        "rdma-ping-99:",
        to_server_bytes=100 * 1024,
        to_client_bytes=100 * 1024,
        server="-s",
        client="-c",
        uses_cm=True,
    ),
    ProgramRow(
        "rdma_xclient",
        "rdmacm-utils",
        "",
        "rdma_xclient: end 0",
        to_server_bytes=16,
        server="rdma_xserver -p {port}",
        client="rdma_xclient -p {port}",
        uses_cm=True,
        is_quick=False,
    ),
    ProgramRow(
        "qperf",
        "qperf",
        "qperf -lp {port}",
        r"(?s)rc_bw:\s+bw .*rc_rdma_read_bw:\s+bw ",
        to_server_bytes=1 << 20,
        to_client_bytes=1 << 20,
        server="",
        client="127.0.0.1 -cm1 -t 1 rc_bw rc_rdma_read_bw quit",
        mistake="refused_call",  # its rd_close frees the protection domain before the region
        is_quick=False,
    ),
    _fi_pingpong("fi_pingpong", "msg"),
    replace(_fi_pingpong("fi_pingpong -e rdm", "rdm"), is_quick=False),
    _open_mpi(
        "Open MPI over UCX",
        "--mca pml ucx --mca pml_ucx_tls any --mca pml_ucx_devices any -x UCX_TLS=rc_v,self",
    ),
    _open_mpi(
        "Open MPI over libfabric", "--mca pml cm --mca mtl ofi --mca mtl_ofi_provider_include verbs"
    ),
    _python("pyverbs", "python3-pyverbs", _PYVERBS, 1 << 20),
    _on_infiniband(
        replace(_DEVINFO, prints=r"port_lid:\s+[1-9].*\n.*\n\s+link_layer:\s+InfiniBand")
    ),
    _on_infiniband(_RC),
    _on_infiniband(_RC, " -g 0"),
    _on_infiniband(_pingpongs("ud")[0]),
    _on_infiniband(_perftest("ib_write_bw"), " --sl=3 --pkey_index=1"),
    _on_infiniband(_perftest("ib_read_bw"), " --sl=15 --pkey_index=2"),
    _on_infiniband(_perftest("ib_send_lat", 64, 100), " --sl=1 --pkey_index=1"),
    _on_infiniband(_perftest("ib_write_bw -R")),
)
_ALSO_STRICT = ("perftest", "ucx-utils", "libfabric-bin", "openmpi-bin", *WHEELS)
_SOUND_ROWS = tuple(row for row in _LENIENT_ROWS if not (row.faults or row.failure))
ROWS = (
    *_LENIENT_ROWS,
    *(_strict(row) for row in _SOUND_ROWS if row.package in _ALSO_STRICT),
    # UCX opens a device by mlx5dv where it can, and each of its releases in another way.
    *(_strict(row, BLUEFIELD) for row in _SOUND_ROWS if row.package in ("ucx-utils", NIXL)),
    *map(_encrypting, ("ib_write_bw", "ib_read_bw", "ib_send_bw")),
    *(_encrypting(name, 8192) for name in ("ib_read_lat", "ib_send_lat")),
)


def rows_like(profile: str) -> list[ProgramRow]:
    """Return each program's row without faults, for a strict profile."""
    return [_strict(row, profile) for row in _SOUND_ROWS]
