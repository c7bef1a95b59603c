"""Open a session over the first transport on which full-sized packets go both ways."""

from __future__ import annotations

import logging
import os
import socket
import time
from collections.abc import Iterator, Mapping
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from ipaddress import IPv6Address

from host_driver.config import DriverConfig
from host_driver.connection.choice import (
    TransportChoice,
    candidates,
    device_config,
    has_folder_here,
    reason_for_first,
)
from host_driver.connection.data_path import DataPath
from host_driver.control import AgentCapabilities, ControlClient, ControlSession
from host_driver.emulated import compile_ahead
from kvlane.base.settings.config import parse_endpoint
from kvlane.errors import (
    AgentUnreachableError,
    ConfigError,
    KvlaneError,
    SessionError,
    TransferError,
    VerbsError,
    cause_in,
)
from kvlane.kernels.warm_ups import PSP, device_sets
from kvlane.limits import MAX_NAMED_PORTS, MAX_REASON_CHARS
from kvlane.namespace import Namespace
from kvlane.transport.verbs.backends import ranked_options
from kvlane.transport.verbs.endpoint import QpEndpoint
from kvlane.transport.verbs.enums import WrOpcode
from kvlane.transport.verbs.self_test import PAYLOAD_BYTES, self_test
from kvlane.transport.verbs.transports import (
    RDMA,
    ROCE,
    SHM,
    TCP,
    UDP,
    TransportOffer,
    transport_of,
)

PROBE_OPCODES = (WrOpcode.RDMA_WRITE, WrOpcode.RDMA_READ)
"""The request for each of a session's probe regions."""
_REMEDIES = {
    SHM: "run both as one user, or let both write to the agent's device.shared_directory",
    RDMA: "check the route, MTU and GID of both devices, or on InfiniBand their partition",
    TCP: "let plain TCP through to that port, and no proxy that reads gRPC",
    UDP: "let UDP of full size pass both ways without NAT, or use TCP: `kvlane agent`, and no "
    "link, faults or capture at either end",
}
_MOST_REMEMBERED = 1024
_last_working: dict[tuple[str, str], Mapping[str, object]] = {}
"""The device that last reached an agent, by its address and the host's options. A new session
tries it first, because each device on another network costs a second or more."""
_logger = logging.getLogger(__name__)


class _LargeBlocksError(SessionError, ConfigError):
    """The agent refuses a namespace whose blocks exceed its limit. Callers catch either class."""


class DataPathError(AgentUnreachableError, TransferError, VerbsError):
    """The agent answers, and no data passes. Callers catch any of the three classes."""


class UnusableTransportError(TransferError):
    """One transport does not work, and another may."""

    def __init__(self, error: KvlaneError) -> None:
        super().__init__(str(error))
        self.error = error


class _RefusedPortError(UnusableTransportError):
    """None of the agent's ports can connect with one of the host's."""


def kernel_sets(config: DriverConfig) -> list[str]:
    """Return the sets of kernels that the host's device needs."""
    has_psp = config.verbs == "emulator" and config.wants_psp()
    return [*device_sets(config.verbs, config.device_options), *([PSP] if has_psp else [])]


def close_quietly(control: ControlClient, opened: ControlSession) -> None:
    """Close a session after an error, without raising a second error."""
    try:
        control.close_session(opened.name)
    except KvlaneError as error:
        _logger.info("%s could not be closed: %s", opened.name, error)


class PathFinder:
    """The attempts of one handshake. A failed one leaves nothing behind."""

    def __init__(
        self,
        control: ControlClient,
        agent: AgentCapabilities,
        namespace: Namespace,
        config: DriverConfig,
    ) -> None:
        self._control = control
        self._agent = agent
        self._namespace = namespace
        self._config = config
        self.candidates = candidates(config, agent.transports)
        self._failures: dict[str, KvlaneError] = {}
        self._only = ""

    @property
    def lacks_rdma(self) -> bool:
        """Whether the agent offers RDMA, and it has failed."""
        return RDMA in self._failures

    @property
    def _lacks_shm(self) -> bool:
        return SHM in self._failures and any(map(has_folder_here, self.candidates))

    def first_working(self, only: str = "") -> tuple[DataPath, ControlSession, TransportChoice]:
        """Return a connected path, its session and the choice, or raise a ``KvlaneError``."""
        self._only = only
        for offer in (each for each in self.candidates if only in ("", each.name)):
            choice = TransportChoice(offer.name, self._reason())
            try:
                path, opened = self.attempt(offer)
            except UnusableTransportError as failure:
                self._failures[offer.name] = failure.error
                continue
            level = logging.WARNING if self.lacks_rdma or self._lacks_shm else logging.INFO
            _logger.log(level, "kvlane: %s", choice)
            return path, opened, choice
        if len(self._failures) == 1:
            raise self._failures.popitem()[1]
        causes = " ".join(f"{name}: {error}." for name, error in self._failures.items())
        raise DataPathError(f"no transport to {self._control.target} works. {causes}")

    def attempt(self, offer: TransportOffer) -> tuple[DataPath, ControlSession]:
        """Open a session over one transport, through the first of the host's ports that works."""
        if offer.ports == 0 and len(self.candidates) > 1:
            raise UnusableTransportError(VerbsError("the agent has no usable port; see its status"))
        with self._opening_device(offer):
            config = device_config(self._config, offer, self._control.target)
            compile_ahead(None, kernel_sets(config))
            ranked = [config.device_options]  # without a port, the agent tells the reason
            if offer.ports:
                ranked = ranked_options(config.verbs, config.device_options, offer.addresses)
        key = self._control.target, repr(config.device_options)
        ranked.sort(key=lambda options: options != _last_working.get(key))
        failures = []
        for options in ranked:
            try:
                opened = self._try_agent_ports(offer, replace(config, device_options=options))
            except UnusableTransportError as failure:
                _logger.debug("kvlane: %s does not reach the agent: %s", options, failure)
                failures.append(failure)
                continue
            if len(ranked) > 1:
                if len(_last_working) >= _MOST_REMEMBERED:
                    _last_working.clear()
                _last_working[key] = options
            return opened
        raise failures[0]

    def _try_agent_ports(
        self, offer: TransportOffer, config: DriverConfig
    ) -> tuple[DataPath, ControlSession]:
        """The agent takes another of its ports after one whose packets were lost."""
        for _ in range(min(offer.ports, MAX_NAMED_PORTS) - 1):
            try:
                return self._open(offer, config)
            except _RefusedPortError:
                raise
            except UnusableTransportError:
                continue
        return self._open(offer, config)

    def _reason(self) -> str:
        if self._only:
            return "it works again"
        causes = (f"{name}: {cause_in(e)}" for name, e in self._failures.items())
        text = "; ".join(causes) or reason_for_first(self._config, self._agent.transports)
        return "".join(filter(str.isprintable, text))[:MAX_REASON_CHARS]

    def _open(self, offer: TransportOffer, config: DriverConfig) -> tuple[DataPath, ControlSession]:
        with ExitStack() as undo:
            with self._opening_device(offer):
                path = undo.enter_context(closing(DataPath(config)))
                self_test(path.device, time.monotonic_ns)
            try:
                opened = self._ask_for_session(path)
            except VerbsError as error:
                told = f"at the agent, {error}" if offer.name == RDMA else str(error)
                raise _RefusedPortError(type(error)(told)) from error
            undo.callback(close_quietly, self._control, opened)
            self._connect(offer.name, path, opened)
            undo.pop_all()
        return path, opened

    @contextmanager
    def _opening_device(self, offer: TransportOffer) -> Iterator[None]:
        try:
            yield
        except VerbsError as error:
            raise UnusableTransportError(error) from error
        except (ConfigError, AgentUnreachableError) as error:
            if offer.name == RDMA == transport_of(self._config.verbs, {}):
                raise  # the user has named this device
            raise UnusableTransportError(error) from error

    def _ask_for_session(self, path: DataPath) -> ControlSession:
        config = self._config
        try:
            return self._control.open_session(
                f"{socket.gethostname()}:{os.getpid()}",
                self._namespace,
                path.endpoint,
                path.regions,
                config.queue_depth,
                config.pipeline,
                config.service_class,
                config.cache_layout,
                transport_reason=self._reason(),
                lacks_rdma=self.lacks_rdma,
                lacks_shm=self._lacks_shm,
                follows_clears=config.follows_clears,
            )
        except ConfigError as error:
            if self._namespace.block_bytes > self._agent.max_block_bytes:
                raise _LargeBlocksError(*error.args) from error
            raise

    def _connect(self, name: str, path: DataPath, opened: ControlSession) -> None:
        target = self._control.target
        timeout_ms = self._config.control_timeout_ms
        try:
            path.connect(opened.endpoint, target, timeout_ms)
            for opcode, region in zip(PROBE_OPCODES, opened.probe_regions, strict=False):
                path.transfer(opcode, region, PAYLOAD_BYTES, 1, timeout_ms)
        except VerbsError as error:
            own = _address_of(path.endpoint) if name in ROCE else _source_address(target)
            agent = _address_of(opened.endpoint) if name in ROCE else target
            cause = f"no data passes between this host at {own} and the agent at {agent} ({error})"
            raise UnusableTransportError(DataPathError(f"{cause}; {_REMEDIES[name]}")) from error


def _address_of(endpoint: QpEndpoint) -> str:
    if endpoint.lid:
        return f"LID {endpoint.lid}"
    gid = IPv6Address(endpoint.gid)
    return f"{gid.ipv4_mapped or f'[{gid}]'}:{endpoint.udp_port}"


def _source_address(target: str) -> str:
    """Return this host's address on the route to ``host:port``, without sending a packet."""
    with suppress(OSError):
        family, *_, place = socket.getaddrinfo(*parse_endpoint(target))[0]
        with socket.socket(family, socket.SOCK_DGRAM) as asked:
            asked.connect(place)
            return str(asked.getsockname()[0])
    return socket.gethostname()
