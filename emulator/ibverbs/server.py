"""``DeviceServer``: emulated devices that any process of this user opens through libibverbs."""

from __future__ import annotations

import array
import errno
import logging
import os
import secrets
import socket
import sys
import threading
from collections import Counter
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from functools import partial

from emulator.devices.config import IPV4, FabricConfig
from emulator.devices.device_addresses import machine_addresses
from emulator.devices.fabric import RdmaDevice, missed_faults
from emulator.devices.verdict import DeviceUse
from emulator.findings.ledger import Findings
from emulator.findings.origins import Origin, ancestors_of, command_of, frames_of
from emulator.findings.reasons import Reason
from emulator.findings.waits import waiting_call
from emulator.findings.watch import DeviceWatch
from emulator.ibverbs import libraries
from emulator.ibverbs.context import ProgramContext, can_reach
from emulator.ibverbs.device_files import device_files, write_states
from emulator.ibverbs.pinned_memory import PinnedMemory
from emulator.ibverbs.port import ProgramPort
from emulator.ibverbs.requests import (
    ORIGIN,
    PROBED_ERRNOS,
    Reply,
    RequestHandler,
    answer,
    peer_of,
    read_request,
    text_of,
)
from emulator.injection.plan import Verb
from emulator.nic.links import UDP
from kvlane.base.text.plain_text import plain_text
from kvlane.kernels.jit.ahead import compile_sets
from kvlane.kernels.warm_ups import IBVERBS, device_sets
from kvlane.limits import ROCE_V2_UDP_PORT

_log = logging.getLogger(__name__)
_RETRY_S = 0.5
_FINDINGS_BYTES = 32 << 10
_UNCHOSEN = Reason(
    "no_device_opened",
    "a program has listed the devices, but none has opened one",
    "have it choose an emulated device by its name, or mend a refusal that it has met",
)
_UNLISTED = Reason(
    "no_device_opened",
    "no program has asked libibverbs for a device",
    "turn its RDMA on, link it dynamically, and let it keep LD_PRELOAD and KVLANE_VERBS_*",
)


def _warn_if_alone(config: FabricConfig) -> None:
    ports = {config.endpoint(index)[1] for index in range(config.devices)}
    if config.link == UDP and config.addressing == IPV4 and ports - {ROCE_V2_UDP_PORT}:
        _log.warning(
            "with --addressing ipv4, other devices reach a device only on UDP port 4791; give each "
            "run one device and its own address (--listen 127.0.0.2:4791, --listen "
            "127.0.0.3:4791), or leave --addressing out and use GID 1"
        )


def kernel_sets(config: FabricConfig) -> list[str]:
    """Return the kernel sets that a server needs."""
    return [IBVERBS, *device_sets("emulator", {}), *config.optional_kernel_sets]


class _Visitor:
    """One socket of a program. Its first request chooses the handler of the later ones."""

    def __init__(
        self,
        channel: socket.socket,
        ports: list[ProgramPort],
        bounces: bool,
        findings: Findings,
        pinned: PinnedMemory,
        calls: Counter[str],
    ) -> None:
        self._channel, self._ports, self._bounces = channel, ports, bounces
        self._findings = findings
        self._pinned = pinned
        self._calls = calls
        self._handler: RequestHandler | None = None
        self.thread = threading.Thread(target=self._serve, name="rdma requests", daemon=True)

    def _serve(self) -> None:
        with self._channel as channel, suppress(ConnectionError):
            channel.setblocking(True)
            try:
                while request := read_request(channel):
                    handler = self._handler_of(request[0])
                    answer(channel, handler, *request, self._findings, self._admit)
            finally:
                if self._handler is not None:
                    self._handler.close()

    def _handler_of(self, name: str) -> object:
        if name == "name_origin" or self._handler is None:
            return self
        if isinstance(self._handler, ProgramContext) and hasattr(self._handler.mkeys, f"on_{name}"):
            return self._handler.mkeys
        return self._handler

    def _admit(self, name: str, words: Sequence[int]) -> None:
        if isinstance(self._handler, ProgramContext):
            self._handler.admit(name, words)

    def on_get_device_list(self) -> Reply:
        """Return the GUID of each device, or 0 for a removed one."""
        self._calls["list"] += 1
        return Reply([port.device.guid if port.faults.is_present else 0 for port in self._ports])

    def on_has_engines(self, index: int) -> Reply:
        return Reply([self._ports[index].engines is not None])

    def on_explain(self, code: int, *words: int) -> None:
        line = plain_text(text_of(words))
        if code == errno.EDEADLK:
            self._findings.add(waiting_call(line, ORIGIN.get()))
        else:
            self._findings.add_refusal(line, ORIGIN.get(), is_probe=code in PROBED_ERRNOS)

    def on_name_origin(self, *words: int) -> None:
        pid, _ = peer_of(self._channel)
        frames, ancestors = tuple(frames_of(text_of(words))), tuple(ancestors_of(pid))
        self._findings.name_origin(ORIGIN.get(), Origin(pid, command_of(pid), frames, ancestors))

    def on_take_findings(self) -> Reply:
        """Return the text of the new findings of the caller and its descendants, for pytest."""
        for port in self._ports:
            port.finish_sends()
        texts = self._findings.take_unseen(peer_of(self._channel)[0])
        text = os.fsencode("\n".join(texts))[:_FINDINGS_BYTES]
        return Reply(array.array("q", text + bytes(-len(text) % 8)))

    def on_open_device(self, index: int, spare_word: int) -> Reply:
        pid, _ = peer_of(self._channel)
        port = self._ports[index]
        self._calls["open"] += 1
        port.faults.admit(Verb.OPEN_DEVICE)
        self._handler = context = ProgramContext(port, pid, self._findings, self._pinned)
        return context.open(bounces=self._bounces or not can_reach(pid, spare_word))

    def on_open_cm(self) -> None:
        from emulator.ibverbs.cm_session import CmSession  # few programs need it

        self._handler = CmSession(self._ports)

    def interrupt(self) -> None:
        with suppress(OSError):
            self._channel.shutdown(socket.SHUT_RDWR)
        if self._handler is not None:
            self._handler.interrupt()


class DeviceServer:
    """Runs devices in threads of this process, for programs started with ``environment``.

    With ``bounces``, payload passes shared memory even where Linux allows a direct copy.
    """

    def __init__(self, config: FabricConfig, *, bounces: bool = False) -> None:
        self.config = config
        _warn_if_alone(config)
        self._bounces = bounces
        self._libraries = libraries.paths(
            watches_unmaps=config.profile.is_strict or config.sanitize
        )
        compile_sets(kernel_sets(config))
        self._visitors: list[_Visitor] = []
        self._closing = threading.Event()
        # An abstract socket leaves no file behind, even if this process is killed.
        self._name = f"kvlane-verbs-{secrets.token_hex(12)}"
        self.ports: list[ProgramPort] = []
        self.watch = DeviceWatch(config.ignore)
        self.findings = self.watch.findings
        """The mistakes of the programs. Leaks count once a context has ended."""
        self._calls = Counter[str]()
        self._pinned = PinnedMemory(self.findings, config.memlock_bytes)
        machine = machine_addresses()
        with ExitStack() as undo:
            undo.callback(self.findings.close)
            for index in range(config.devices):
                device = RdmaDevice(index, config, self.watch)
                self.ports.append(port := ProgramPort(device, machine))
                undo.callback(port.close)
                port.siblings = self.ports
            self._files = undo.enter_context(device_files(self.ports))
            for port in self.ports:
                port.on_change = partial(write_states, self._files, self.ports)
                undo.callback(port.faults.close)
                port.start_faults()
            self._door = undo.enter_context(socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET))
            self._door.setblocking(True)
            self._door.bind(f"\0{self._name}")
            self._door.listen()
            self._thread = threading.Thread(target=self._accept, name="rdma door", daemon=True)
            self._thread.start()
            undo.callback(self._stop_serving)
            self._undo = undo.pop_all()

    def environment(self, base: Mapping[str, str]) -> dict[str, str]:
        """Return ``base`` with the variables that give a program these devices."""
        return {
            "UCX_IB_ROCE_REACHABILITY_MODE": "all",  # Linux has no route to a virtual GID
            **base,
            **libraries.loader_variables(self._libraries, base),
            "KVLANE_VERBS_SOCKET": self._name,
            "KVLANE_VERBS_NAME": self.config.name_prefix,
            "PATH": f"{self._files / 'bin'}:{base.get('PATH', os.defpath)}",
            "KVLANE_VERBS_FILES": str(self._files),
        }

    def use(self) -> DeviceUse:
        """Return what the programs have done with the devices."""
        requests = sum(int(port.bridge.record.requests) for port in self.ports)
        missed = missed_faults([port.device for port in self.ports], self.ports)
        unopened = _UNCHOSEN if self._calls["list"] else _UNLISTED
        return DeviceUse(self._calls["open"], requests, missed, unopened if self.ports else None)

    def _accept(self) -> None:
        while not self._closing.is_set():
            try:
                channel, _ = self._door.accept()
            except OSError as error:
                if not self._closing.wait(_RETRY_S):
                    _log.warning("a program cannot connect: %s; raise ulimit -n", error.strerror)
                continue
            if peer_of(channel)[1] not in (0, os.geteuid()):
                _log.warning("a program of another user is refused; run both as one user")
                channel.close()
                continue
            visitor = _Visitor(
                channel, self.ports, self._bounces, self.findings, self._pinned, self._calls
            )
            visitor.thread.start()
            self._visitors = [visitor, *(each for each in self._visitors if each.thread.is_alive())]

    def _stop_serving(self) -> None:
        self._closing.set()
        self._door.shutdown(socket.SHUT_RDWR)
        self._thread.join()
        for port in self.ports:
            port.faults.close()
        for visitor in self._visitors:
            visitor.interrupt()
        for visitor in self._visitors:
            visitor.thread.join()
        if cm := sys.modules.get("emulator.cm.service"):  # it is imported at first use
            for port in self.ports:
                cm.finish_service(port)

    def close(self) -> None:
        """Remove the devices. Calls of programs that still run fail from now on."""
        self._undo.close()

    def __enter__(self) -> DeviceServer:
        return self

    def __exit__(self, *_exception: object) -> None:
        self.close()
