"""Selection and checks of the RDMA device and port. Errors list the alternatives."""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from ipaddress import IPv6Address
from typing import Any

from kvlane.errors import ConfigError, VerbsError
from kvlane.limits import GID_BYTES, MAX_HOST_PATHS
from kvlane.transport.hardware import sysfs
from kvlane.transport.hardware.abi import LinkLayer, PortState
from kvlane.transport.hardware.binding import Binding
from kvlane.transport.hardware.failures import OPENING, WORKING, AbsentError, failing
from kvlane.transport.hardware.gids import Gid, address_text, choose_gid, find_gid, usable_gids
from kvlane.transport.hardware.nearest import nearest_first
from kvlane.transport.hardware.options import AUTO_GID_INDEX, AUTO_MTU, HardwareOptions
from kvlane.transport.verbs.endpoint import PortAddress
from kvlane.transport.verbs.enums import Mtu
from kvlane.transport.verbs.routes import Reach, reach

_USABLE = (PortState.ACTIVE, PortState.ACTIVE_DEFER)
_NO_GID = Gid(AUTO_GID_INDEX, IPv6Address(0), is_roce_v2=False)
"""Stands for the address of a port that was down when it was opened."""
_GRH_REQUIRED = 1
"""``IBV_QPF_GRH_REQUIRED``, which virtual functions may have."""
_log = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True)
class ChosenPort:
    """An open device with its selected port, GID and MTU."""

    context: Any
    name: str
    number: int
    gid: Gid
    mtu_bytes: int
    max_message_bytes: int
    options: HardwareOptions
    lid: int = 0
    """0 on Ethernet."""
    needs_grh: bool = True
    """Whether packets need a global route header even within their subnet."""

    def address_of(self, gid: Gid) -> PortAddress:
        """Return the address that peers see for one of the port's rows."""
        return PortAddress(gid.address.packed, self.lid)

    def __str__(self) -> str:
        address = f"InfiniBand LID {self.lid}" if self.lid else f"GID {self.gid}"
        facts = "down" if self.gid is _NO_GID else f"{address}, MTU {self.mtu_bytes}"
        return f"{self.name} port {self.number}, {facts}"


def choose_port(
    binding: Binding, options: HardwareOptions, *, may_be_down: bool = False
) -> ChosenPort:
    """Open the best usable port that the options mean; ``ConfigError`` or ``VerbsError`` when none
    fits. With ``may_be_down`` the port need not be up, nor have an address."""
    candidates = _candidates(binding, options)
    if len(candidates) == 1:
        return _opened(binding, candidates[0], may_be_down)
    errors: list[Exception] = []
    lesser: list[tuple[tuple[bool, ...], HardwareOptions]] = []
    for candidate in candidates:
        try:
            port = _opened(binding, candidate, may_be_down)
        except (ConfigError, VerbsError) as error:
            errors.append(error)
            continue
        if not any(drawbacks := _drawbacks(binding, port, is_named=bool(options.device))):
            return port
        port.context.close()
        lesser.append((drawbacks, candidate))
    if lesser:
        return _opened(binding, min(lesser, key=lambda each: each[0])[1], may_be_down)
    names = ", ".join(candidate.device for candidate in candidates)
    are_settings_wrong = all(type(error) is ConfigError for error in errors)
    kind = ConfigError if are_settings_wrong else VerbsError
    raise kind(f"none of {names} can be used: {'; '.join(map(str, errors))}")


def _drawbacks(binding: Binding, port: ChosenPort, *, is_named: bool) -> tuple[bool, ...]:
    """Return what speaks against a port, the gravest first.

    A server with both kinds keeps its storage on Ethernet. Every Ethernet port that is up has a
    link-local address, which most hosts do not reach.
    """
    wanted, addresses = port.options.near_address, list[IPv6Address]()
    if wanted is not None:
        with suppress(VerbsError):
            addresses = [gid.address for gid in gids_of(binding, port)]
    lacks_wanted = wanted is not None and wanted not in addresses
    return (lacks_wanted,) if is_named else (lacks_wanted, bool(port.lid), port.gid.is_link_local)


def ranked_ports(
    binding: Binding, options: HardwareOptions, peers: Sequence[PortAddress]
) -> list[HardwareOptions]:
    """Return the options of each usable port and address that may reach one of ``peers``: by
    route, and then by distance. Of those without a route, at most the first is returned."""
    ranked: list[tuple[tuple[Reach, int, bool, bool, int], HardwareOptions]] = []
    for distance, candidate in enumerate(_candidates(binding, options)):
        try:
            port = _opened(binding, candidate, may_be_down=False)
            with closing(port.context):
                gids = gids_of(binding, port)
        except (ConfigError, VerbsError) as error:
            _log.log(logging.WARNING if options.device else logging.DEBUG, "%s", error)
            continue
        reaches = {gid: _best_reach(port.address_of(gid), peers) for gid in gids}
        # Every port has a link-local address, which would double the tries.
        preferred = [gid for gid in gids if not gid.is_link_local and reaches[gid] < Reach.NO_ROUTE]
        for turn, gid in enumerate(sorted(preferred or gids, key=reaches.__getitem__)):
            # All addresses of a port on the wrong network fail, so every port gets a try first.
            rank = reaches[gid], turn, bool(port.lid), gid.is_link_local, distance
            ranked.append((rank, replace(candidate, gid_index=gid.index)))
    ranked.sort(key=lambda each: each[0])
    hopeful = [each for (prospect, *_), each in ranked if prospect < Reach.NO_ROUTE]
    return hopeful[:MAX_HOST_PATHS] or [each for _, each in ranked[:1]]


def _best_reach(own: PortAddress, peers: Sequence[PortAddress]) -> Reach:
    return min((reach(own, peer) for peer in peers), default=Reach.UNKNOWN)


def _opened(binding: Binding, options: HardwareOptions, may_be_down: bool) -> ChosenPort:
    if options.device not in (names := device_names(binding)):
        raise AbsentError(
            f"device: there is no {options.device!r}; this host has {', '.join(names)}"
        )
    with failing(binding, f"opening {options.device}", OPENING):
        context = binding.device.Context(name=options.device)
    try:
        attributes = _attributes(binding, context, options.port)
        _require_partition(context.name, attributes, options.pkey_index)
        gid, mtu_bytes = _NO_GID, options.mtu_bytes or Mtu.MTU_4096.nbytes
        if attributes.state in _USABLE or not may_be_down:
            _require_up(context.name, options.port, attributes.state)
            with failing(binding, f"reading the GID table of {context.name}", WORKING):
                gid = choose_gid(binding, context, options.port, options.gid_index)
            mtu_bytes = _mtu_bytes(context.name, int(attributes.active_mtu), options.mtu_bytes)
        return ChosenPort(
            context=context,
            name=context.name,
            number=options.port,
            gid=gid,
            mtu_bytes=mtu_bytes,
            max_message_bytes=int(attributes.max_msg_sz),
            options=options,
            lid=_lid_of(attributes),
            needs_grh=_needs_grh(attributes),
        )
    except BaseException:
        context.close()
        raise


def port_now(binding: Binding, port: ChosenPort) -> ChosenPort:
    """Read a port's GID and MTU again, for a new queue pair; ``VerbsError`` if it is unusable."""
    attributes = _attributes(binding, port.context, port.number)
    _require_up(port.name, port.number, attributes.state)
    active = Mtu(int(attributes.active_mtu))
    mtu_bytes = min(port.options.mtu_bytes or active.nbytes, active.nbytes)
    gid: Gid | None
    try:
        if port.gid is _NO_GID:
            gid = gid_at(binding, port, port.options.gid_index)
        else:
            gid = row_now(binding, port)
    except VerbsError:
        gid = _successor(binding, port)
        if gid is None:
            raise
    return replace(port, gid=gid, mtu_bytes=mtu_bytes, lid=_lid_of(attributes))


def toward(binding: Binding, port: ChosenPort, peer_gid: bytes) -> ChosenPort:
    """Give an Ethernet port the address that reaches a peer best, unless its row is set."""
    if port.lid or port.options.gid_index != AUTO_GID_INDEX or len(peer_gid) != GID_BYTES:
        return port
    peer = PortAddress(peer_gid)
    if reach(port.address_of(port.gid), peer) is Reach.ROUTE:
        return port
    gids = gids_of(binding, port)
    return replace(port, gid=min(gids, key=lambda gid: reach(port.address_of(gid), peer)))


def gids_of(binding: Binding, port: ChosenPort) -> list[Gid]:
    """Return the rows that an open port may use, the best first, or raise ``VerbsError``."""
    if port.lid or port.options.gid_index != AUTO_GID_INDEX:
        return [port.gid]
    try:
        with failing(binding, f"reading the GID table of {port.name}", WORKING):
            return usable_gids(binding, port.context, port.number, AUTO_GID_INDEX)
    except ConfigError as error:
        raise VerbsError(str(error)) from error


def gid_at(binding: Binding, port: ChosenPort, index: int) -> Gid:
    """Return an open port's row of that index, or its best row, or raise ``VerbsError``."""
    try:
        with failing(binding, f"reading the GID table of {port.name}", WORKING):
            return choose_gid(binding, port.context, port.number, index)
    except ConfigError as error:
        raise VerbsError(str(error)) from error


def row_now(binding: Binding, port: ChosenPort) -> Gid:
    """Return the row that has the port's address; ``VerbsError`` if none has."""
    with failing(binding, f"reading the GID table of {port.name}", WORKING):
        gid = find_gid(binding, port.context, port.number, port.gid)
    if gid is None:
        raise VerbsError(
            f"{port.name} port {port.number} has lost its address "
            f"{address_text(port.gid.address)}; give it back to the network interface, or start "
            f"again to use another"
        )
    return gid


def _successor(binding: Binding, port: ChosenPort) -> Gid | None:
    """An automatic address of the lost one's kind: peers of IPv4 reach no link-local one."""
    if port.options.gid_index == AUTO_GID_INDEX:
        with suppress(ConfigError, binding.error):
            gid = choose_gid(binding, port.context, port.number, AUTO_GID_INDEX)
            return gid if gid.rank[0] == port.gid.rank[0] else None
    return None


def device_names(binding: Binding) -> list[str]:
    """List the RDMA devices; return none if Linux's RDMA modules are not loaded."""
    try:
        return [device.name.decode() for device in binding.device.get_device_list()]
    except binding.error:
        return []


def _candidates(binding: Binding, options: HardwareOptions) -> list[HardwareOptions]:
    """Return the options of each port that may be taken, the preferred one first."""
    names = device_names(binding)
    if not names and (known := sysfs.device_names()):
        raise AbsentError(
            f"Linux has {', '.join(known)}, but libibverbs lists no RDMA device; install its "
            f"provider (`apt install ibverbs-providers`, or the vendor's rdma-core), and in a "
            f"container pass /dev/infiniband"
        )
    if not names:
        raise AbsentError(
            "libibverbs finds no RDMA device; check `rdma link` and that the driver is loaded "
            "(mlx5_ib for ConnectX and BlueField; soft-RoCE is made by `rdma link add rxe0 type "
            "rxe netdev IFACE`), in a container pass /dev/infiniband, or use another transport"
        )
    candidates = options.each_port() or [replace(options, device=name) for name in names]
    if options.near and options.near_address is None:
        order = nearest_first([*dict.fromkeys(each.device for each in candidates)], options.near)
        candidates.sort(key=lambda each: order.index(each.device))
    return candidates


def _attributes(binding: Binding, context: Any, port: int) -> Any:
    """The attributes of a port that exists."""
    with failing(binding, f"querying {context.name}", WORKING):
        count = int(context.query_device().phys_port_cnt)
        if port > count:
            raise ConfigError(f"port: {context.name} has ports 1 to {count}, not {port}")
        return context.query_port(port)


def _lid_of(attributes: Any) -> int:
    return int(attributes.lid) if attributes.link_layer == LinkLayer.INFINIBAND else 0


def _needs_grh(attributes: Any) -> bool:
    is_infiniband = attributes.link_layer == LinkLayer.INFINIBAND
    return not is_infiniband or bool(getattr(attributes, "flags", 0) & _GRH_REQUIRED)


def _require_partition(name: str, attributes: Any, index: int) -> None:
    if attributes.link_layer == LinkLayer.INFINIBAND and index >= attributes.pkey_tbl_len:
        raise ConfigError(
            f"pkey_index: {name} has rows 0 to {attributes.pkey_tbl_len - 1}, not {index}; take "
            f"the partition's row from /sys/class/infiniband/{name}/ports/*/pkeys"
        )


def _require_up(name: str, port: int, state: int) -> None:
    if state in (PortState.INIT, PortState.ARMED):
        raise VerbsError(
            f"{name} port {port} is {_state_name(state)}, not ACTIVE; on InfiniBand, check that a "
            f"subnet manager runs (`sminfo`)"
        )
    if state not in _USABLE:
        raise VerbsError(
            f"{name} port {port} is {_state_name(state)}, not ACTIVE; bring its network interface "
            f"up (`ip link set IFACE up`) and check the cable and the peer"
        )


def _state_name(state: int) -> str:
    return PortState(state).name if state in list(PortState) else f"in state {state}"


def _mtu_bytes(name: str, active: int, wanted: int) -> int:
    largest = Mtu(active).nbytes
    if wanted > largest:
        raise ConfigError(
            f"mtu_bytes: {name} has an active RoCE MTU of {largest} bytes, less than {wanted}; "
            f"raise the MTU of its network interface, or set mtu_bytes to 0"
        )
    return largest if wanted == AUTO_MTU else wanted
