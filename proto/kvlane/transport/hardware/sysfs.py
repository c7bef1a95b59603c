"""A port's folder and counters in sysfs."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

ROOT = Path("/sys/class/infiniband")

_WORD_BYTES = 4
"""``port_rcv_data`` and ``port_xmit_data`` count words (IBTA 1.7 section 16.1.3.5)."""
_MLX5_NAMES = {
    "out_of_seq_request": "out_of_sequence",
    "rcvd_seq_err": "packet_seq_err",
    "completer_retry_err": "local_ack_timeout_err",
    "rcvd_rnr_err": "rnr_nak_retry_err",
    "send_rnr_err": "out_of_buffer",
    "rcvd_pkts": "rx_frames",
    "sent_pkts": "tx_frames",
}
"""The mlx5 or kvlane name for each soft-RoCE counter."""
_PORT_COUNTERS = {
    "port_rcv_packets": ("rx_frames", 1),
    "port_xmit_packets": ("tx_frames", 1),
    "port_rcv_data": ("rx_bytes", _WORD_BYTES),
    "port_xmit_data": ("tx_bytes", _WORD_BYTES),
}
"""The kvlane name and the multiplier for each standard port counter."""
_NO_COUNTERS = frozenset({"lifespan"})


def device_names() -> list[str]:
    """List the RDMA devices that Linux has, whether or not libibverbs can use them."""
    return sorted(folder.name for folder in ROOT.glob("*"))


def port_folder(device: str, port: int) -> Path:
    """Return a port's sysfs folder, which an emulated device lacks."""
    return ROOT / device / "ports" / str(port)


def read_counters(folder: Path) -> dict[str, int]:
    """Read a port's counters, if any, under their mlx5 names."""
    counters: dict[str, int] = {}
    for file, value in _numbers(folder / "counters"):
        if file in _PORT_COUNTERS:
            name, unit = _PORT_COUNTERS[file]
            counters[name] = value * unit
    for file, value in _numbers(folder / "hw_counters"):
        counters[_MLX5_NAMES.get(file, file)] = value
    return counters


def _numbers(folder: Path) -> Iterator[tuple[str, int]]:
    """Yield each counter file's name and value. Unsupported counters are unreadable."""
    try:
        files = sorted(folder.iterdir())
    except OSError:
        return
    for file in files:
        if file.name in _NO_COUNTERS:
            continue
        try:
            yield file.name, int(file.read_text())
        except (OSError, ValueError):
            continue
