"""``LiveSwitch``: one switch for the NICs of other processes, which attach over TCP.

Its clock follows the real one while the machine keeps up, and else falls behind.
"""

from __future__ import annotations

import logging
import random
import selectors
import socket
import threading
import time
from contextlib import suppress
from dataclasses import dataclass, field, replace
from typing import Any

import numpy as np

from emulator.fabric import _run_kernels as kernels
from emulator.fabric.network import Cable, FabricNetwork
from emulator.fabric.settings import SwitchSettings, with_texts
from emulator.fabric.state import NEVER, PS_PER_NS, PS_PER_S, PS_PER_US
from emulator.link import cable
from emulator.link.cable import CREDIT_FRAMES, HEAD, MAX_BODY_BYTES, NIC_COUNTERS
from emulator.roce._pacing_kernels import IPV6_FRAMING_BYTES
from kvlane.base.settings.config import declaration as declared
from kvlane.base.settings.config import load_mapping, parse_endpoint, setting
from kvlane.errors import ConfigError
from kvlane.kernels.native.records import Address
from kvlane.limits import MAX_LIVE_SWITCH_PORTS

_FRAME_BYTES = MAX_BODY_BYTES + IPV6_FRAMING_BYTES
_PACKETS, _DELAY_NS, _MOVED_BYTES, _SOCKET_BYTES = 1 << 16, 1000, 1 << 17, 1 << 17
_BYTES_OF_A_PRIORITY = 32 << 10
_LONGEST_WAIT_S, _HELLO_S = 0.1, 10
_UNITS = np.array([[PS_PER_US if name.endswith("_ps") else 1] for name in NIC_COUNTERS.values()])
_log = logging.getLogger(__name__)


def _changed(name: str, default: object) -> Any:
    return field(default=default, metadata=declared(SwitchSettings, name).metadata)


@dataclass(frozen=True, slots=True, kw_only=True)
class LiveSwitchSettings(SwitchSettings):
    """A switch that is so slow and small that programs on one machine can congest it."""

    listen: str = setting("127.0.0.1:0", "TCP address for NICs.", check=parse_endpoint)
    ports: int = setting(16, "Number of ports.", minimum=1, maximum=MAX_LIVE_SWITCH_PORTS)
    gbps: float = setting(0.2, "Rate of each port.", unit="Gb/s", minimum=0.001, maximum=100)
    pfc: tuple[str, ...] = _changed("pfc", ("0", "3"))
    buffer_bytes: int = _changed("buffer_bytes", 1 << 20)
    ecn_min_bytes: int = _changed("ecn_min_bytes", 16_000)
    ecn_max_bytes: int = _changed("ecn_max_bytes", 64_000)
    watchdog_us: int = _changed("watchdog_us", 2_000_000)

    @staticmethod
    def of(values: dict[str, Any], where: str) -> LiveSwitchSettings:
        """Check a user's values, or raise ``ConfigError``. The buffer grows with the ports."""
        values = with_texts(values)
        found = load_mapping(LiveSwitchSettings, values, where)
        nbytes = found.ports * max(len(found.lossless), 2) * _BYTES_OF_A_PRIORITY
        if "buffer_bytes" in values:
            return found
        return replace(found, buffer_bytes=max(found.buffer_bytes, nbytes))


@dataclass(slots=True)
class _Attachment:
    """One connection; it has a port once it has sent HELLO."""

    socket: socket.socket
    due_s: float
    port: int = -1
    unread: bytearray = field(default_factory=bytearray)
    unsent: bytearray = field(default_factory=bytearray)
    base: Any = None
    """The port's counters before this NIC came."""
    told: bytes = b""


class LiveSwitch:
    """It serves in a thread until ``close``. Any thread may call."""

    def __init__(self, settings: LiveSwitchSettings) -> None:
        """Raise ``ConfigError`` if the address or the buffer is unusable."""
        hosts, rate_bps = [f"nic{n}" for n in range(settings.ports)], round(settings.gbps * 1e9)
        cables = [Cable(host, "switch", rate_bps, _DELAY_NS) for host in hosts]
        self._network = FabricNetwork(
            hosts, cables, settings, _FRAME_BYTES, _PACKETS, random.Random(0)
        )
        self._slice_ps = CREDIT_FRAMES // 2 * 8 * _FRAME_BYTES * PS_PER_S // rate_bps
        """The most that the clock catches up at once, so that no NIC runs out of credit."""
        self._moved, self._budget_ps = np.zeros(_MOVED_BYTES, np.uint8), 0
        self._attached: list[_Attachment] = []
        self._free = list(range(settings.ports))
        self._compile()
        host, port = parse_endpoint(settings.listen)
        family = socket.AF_INET6 if ":" in host else socket.AF_INET
        try:
            self._listener = socket.create_server((host, port), family=family)
        except (OSError, TypeError) as error:
            cause = getattr(error, "strerror", error)
            raise ConfigError(
                f"listen: {settings.listen} is unusable ({cause}); name another"
            ) from error
        self.address = f"{settings.listen.rpartition(':')[0]}:{self._listener.getsockname()[1]}"
        """The value for a NIC's option ``switch``."""
        self._listener.setblocking(False)
        self._selector = selectors.DefaultSelector()
        self._selector.register(self._listener, selectors.EVENT_READ)
        self._lock, self._is_open = threading.Lock(), True
        self._thread = threading.Thread(target=self._serve, name="kvlane-switch", daemon=True)
        self._thread.start()

    def _compile(self) -> None:
        """Compile now, because a NIC would time out meanwhile."""
        self._network.run(0)
        for kernel in (kernels.offer, kernels.collect):
            kernel(self._network.address, 0, Address(self._moved.ctypes.data), 0)

    def totals(self) -> dict[str, int]:
        """Return the attached NICs, and the drops, XOFFs, marks and storms of all ports."""
        with self._lock:
            ports = self._network.host_count
            sent = {"frames": int(self._network.queues.tx_frames[ports:].sum())}
            return {"nics": ports - len(self._free), **sent, **self._network.totals()}

    def counters(self) -> dict[str, dict[str, int]]:
        """Return each port's counters that are not 0."""
        with self._lock:
            return self._network.counters()

    def close(self) -> None:
        """Stop, and detach all NICs."""
        self._is_open = False
        self._thread.join()
        for each in self._attached.copy():
            self._detach(each)
        self._selector.close()
        self._listener.close()

    def _serve(self) -> None:
        network, before_ns = self._network, time.monotonic_ns()
        while self._is_open:
            wait_ps = min(network.next_timer_ps - network.now_ps, int(_LONGEST_WAIT_S * PS_PER_S))
            if any(each.unsent for each in self._attached):
                wait_ps = min(wait_ps, self._slice_ps)
            ready = self._selector.select(wait_ps / PS_PER_S)
            passed_ps = ((now_ns := time.monotonic_ns()) - before_ns) * PS_PER_NS
            before_ns = now_ns
            with self._lock:
                self._budget_ps = min(self._budget_ps + passed_ps, max(self._slice_ps, wait_ps))
                if network.next_timer_ps != NEVER:
                    self._advance()
                self._budget_ps = min(self._budget_ps, self._slice_ps)
                for key, _ in ready:
                    self._read(key.data) if key.data else self._accept()
                self._advance()
                self._write_all()

    def _advance(self) -> None:
        before_ps = self._network.now_ps
        self._network.run(before_ps + self._budget_ps)
        self._budget_ps -= self._network.now_ps - before_ps

    def _accept(self) -> None:
        with suppress(OSError):
            connection = self._listener.accept()[0]
            if len(self._attached) >= 2 * MAX_LIVE_SWITCH_PORTS:
                connection.close()
                return
            connection.setblocking(False)
            connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, _SOCKET_BYTES)
            self._attached.append(new := _Attachment(connection, time.monotonic() + _HELLO_S))
            self._selector.register(connection, selectors.EVENT_READ, new)

    def _read(self, nic: _Attachment) -> None:
        try:
            nic.unread += (data := nic.socket.recv(_MOVED_BYTES))
        except BlockingIOError:
            return
        except OSError:
            data = b""
        taken = 0
        if data and nic.port >= 0:
            held = np.frombuffer(bytes(nic.unread), np.uint8)
            taken = kernels.offer(
                self._network.address, nic.port, Address(held.ctypes.data), len(held)
            )
        elif data and len(nic.unread) >= HEAD.size:
            taken = HEAD.size if self._greet(nic) else -1
        if not data or taken < 0:
            self._detach(nic)
        del nic.unread[: max(taken, 0)]

    def _greet(self, nic: _Attachment) -> bool:
        kind, _, hi, lo, _, _, udp_port, *_ = HEAD.unpack_from(nic.unread)
        ports, refusal = self._network.ports, ""
        idle = [port for port in self._free if not ports.offered_frames[port]]
        if kind != cable.HELLO:
            return False
        if ((ports.gid_hi == hi) & (ports.gid_lo == lo) & (ports.udp_port == udp_port)).any():
            refusal = "another NIC has this address; give this one another `listen`"
        elif not idle:
            refusal = f"all {self._network.host_count} ports are taken; start it with more --ports"
        if refusal:
            with suppress(OSError):
                nic.socket.send(cable.message(cable.REFUSAL, refusal.encode()), socket.MSG_NOSIGNAL)
            return False
        self._free.remove(port := idle[0])
        ports.gid_hi[port], ports.gid_lo[port], ports.udp_port[port] = hi, lo, udp_port
        nic.port, nic.base = port, self._states()[port]
        nic.unsent += cable.welcome(self._network.settings.priority_of)
        _log.info("nic%d is attached", port)
        return True

    def _detach(self, nic: _Attachment) -> None:
        self._attached.remove(nic)
        self._selector.unregister(nic.socket)
        nic.socket.close()
        if nic.port >= 0:
            self._network.ports.udp_port[nic.port] = 0
            self._free.append(nic.port)
            _log.info("nic%d has left", nic.port)

    def _states(self) -> Any:
        queues = self._network.queues.view(np.ndarray)[: self._network.host_count]
        return np.stack([queues[name] for name in NIC_COUNTERS.values()], axis=1) // _UNITS

    def _collect(self, port: int) -> memoryview:
        address = int(self._moved.ctypes.data)
        return self._moved.data[
            : kernels.collect(self._network.address, port, Address(address), _MOVED_BYTES)
        ]

    def _write_all(self) -> None:
        """A NIC that does not read leaves its frames in its receive buffer, which then pauses."""
        has_frames, states = self._network.ports.inbox_head.tolist(), self._states()
        for port in self._free:
            while has_frames[port] and self._collect(port):
                pass
        for nic in self._attached.copy():
            if nic.port >= 0 and not nic.unsent:
                if (state := (states[nic.port] - nic.base).tobytes()) != nic.told:
                    nic.unsent, nic.told = bytearray(cable.message(cable.STATE, state)), state
                if has_frames[nic.port]:
                    nic.unsent += self._collect(nic.port)
            try:
                if nic.unsent:
                    del nic.unsent[: nic.socket.send(nic.unsent, socket.MSG_NOSIGNAL)]
                elif nic.port < 0 and time.monotonic() > nic.due_s:
                    self._detach(nic)
            except BlockingIOError:
                pass
            except OSError:
                self._detach(nic)
