"""Selection of an address from a port's GID table."""

from __future__ import annotations

import errno
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from ipaddress import IPv6Address
from typing import Any

from kvlane.errors import ConfigError
from kvlane.transport.hardware.abi import GidType, LinkLayer
from kvlane.transport.hardware.binding import Binding
from kvlane.transport.hardware.failures import AbsentError, errno_of
from kvlane.transport.hardware.options import AUTO_GID_INDEX
from kvlane.transport.hardware.sysfs import port_folder

_UNSET = IPv6Address(0)
_GUID_MASK = (1 << 64) - 1
_SYSFS_ROCE_V2 = "RoCE v2"
"""The text in ``gid_attrs/types`` (sysfs-class-infiniband)."""


@dataclass(frozen=True, slots=True)
class Gid:
    """A row of the table that is in use."""

    index: int
    address: IPv6Address
    is_roce_v2: bool

    @property
    def rank(self) -> tuple[int, int]:
        """Sorts the better first: IPv4, global IPv6, link-local; then the lower index."""
        if self.address.ipv4_mapped is not None:
            return 0, self.index
        return 2 if self.address.is_link_local else 1, self.index

    @property
    def is_link_local(self) -> bool:
        """Whether the address reaches no other network."""
        return self.rank[0] == 2

    def __str__(self) -> str:
        kind = "RoCE v2" if self.is_roce_v2 else "RoCE v1 or InfiniBand"
        return f"{self.index}: {address_text(self.address)} ({kind})"


def address_text(address: IPv6Address) -> str:
    """A GID as people write it."""
    return str(address.ipv4_mapped or address)


def choose_gid(binding: Binding, context: Any, port: int, wanted: int) -> Gid:
    """Return row ``wanted`` or the best row; raise ``ConfigError`` unless it is usable."""
    return usable_gids(binding, context, port, wanted)[0]


def usable_gids(binding: Binding, context: Any, port: int, wanted: int) -> list[Gid]:
    """Return row ``wanted``, or else all usable rows with the best first; never none."""
    attributes = context.query_port(port)
    length = int(attributes.gid_tbl_len)
    for gid in _rows(binding, context, port, [wanted] if 0 <= wanted < length else []):
        if _suits(gid, attributes):  # a card's table has hundreds of rows
            return [gid]
    rows = list(_rows(binding, context, port, range(length)))
    listed = ", ".join(map(str, rows)) or "none"
    if wanted >= length:
        raise ConfigError(
            f"gid_index: {context.name} port {port} has rows 0 to {length - 1}, not {wanted}; "
            f"in use: {listed}"
        )
    usable = [gid for gid in rows if _suits(gid, attributes)]
    if usable and wanted == AUTO_GID_INDEX:
        return sorted(usable, key=lambda gid: gid.rank)
    if attributes.link_layer == LinkLayer.INFINIBAND:
        raise AbsentError(
            f"gid_index: {context.name} port {port} has no such GID; in use: {listed}. Leave it at "
            f"auto"
        )
    if wanted == AUTO_GID_INDEX:
        raise AbsentError(
            f"{context.name} port {port} has no RoCE v2 address; in use: {listed}. Give its "
            f"network interface an IP address, or choose another device or port"
        )
    raise AbsentError(
        f"gid_index: row {wanted} of {context.name} port {port} is not a RoCE v2 address; in use: "
        f"{listed}. Choose one of RoCE v2, or -1"
    )


def find_gid(binding: Binding, context: Any, port: int, known: Gid) -> Gid | None:
    """Return the row that has a known address now. Linux may move it when the interface returns."""
    attributes = context.query_port(port)
    rows = _rows(binding, context, port, [known.index, *range(int(attributes.gid_tbl_len))])
    return next(
        (gid for gid in rows if _suits(gid, attributes) and gid.address == known.address), None
    )


def _suits(gid: Gid, attributes: Any) -> bool:
    """On InfiniBand an unused row has the subnet's prefix, and no GUID."""
    if attributes.link_layer == LinkLayer.INFINIBAND:
        return bool(int(gid.address) & _GUID_MASK)
    return gid.is_roce_v2


def _rows(binding: Binding, context: Any, port: int, indices: Iterable[int]) -> Iterator[Gid]:
    """Yield the rows in use. Unused rows raise or read as zero, depending on the device."""
    for index in indices:
        with suppress(binding.error):
            address = IPv6Address(context.query_gid(port, index).gid)
            if address != _UNSET:
                yield Gid(index, address, _is_roce_v2(binding, context, port, index))


def _is_roce_v2(binding: Binding, context: Any, port: int, index: int) -> bool:
    """Ask pyverbs for a GID's type (44 and 59 support this), or else read sysfs."""
    query = getattr(context, "query_gid_type", None)
    if query is not None:
        try:
            return int(query(port, index)) == GidType.ROCE_V2
        except binding.error as error:
            if errno_of(error) not in (errno.ENOSYS, errno.EOPNOTSUPP):
                raise
    types = port_folder(context.name, port) / "gid_attrs" / "types"
    try:
        return (types / str(index)).read_text().strip() == _SYSFS_ROCE_V2
    except OSError:  # an unused row is unreadable
        return False
