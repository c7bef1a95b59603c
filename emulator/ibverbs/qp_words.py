"""Queue pair attributes as the words of a request, in the order that ``c_header`` gives to C."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import fields

from emulator.devices.granting import ProbedLimitError
from emulator.devices.port import PORT_NUM
from emulator.ibverbs.port import ProgramPort
from emulator.roce.attributes import AddressHandle, QpAttributes, QpMask
from emulator.wire.gid import gid_halves, gid_of_halves
from kvlane.errors import VerbsError
from kvlane.transport.verbs.enums import QpState

QP_FIELDS = tuple(field.name for field in fields(QpAttributes) if field.name != "ah")
ROUTE_FIELDS = ("sgid_index", "flow_label", "hop_limit", "traffic_class")
LINK_FIELDS = ("sl", "port_num", "static_rate", "dlid")
_PATH_FIELDS = (*ROUTE_FIELDS, *LINK_FIELDS)
PATH_WORDS = 3 + len(_PATH_FIELDS)
"""A path is ``is_global``, the halves of the peer's GID, and these fields."""


def path_of(port: ProgramPort, words: Sequence[int]) -> AddressHandle:
    """Read a path as the program gives it, or raise ``VerbsError``."""
    is_global, high, low, *rest = words
    given = dict(zip(_PATH_FIELDS, rest, strict=True))
    given["flow_label"] &= 0xF_FFFF  # UCX also sets the 12 bits above the label
    if port.lid:  # ``on_the_wire`` checks the rest
        if not is_global:  # the GRH's fields may hold anything
            given |= dict.fromkeys(ROUTE_FIELDS, 0)
            high = low = 0
        return AddressHandle(gid_of_halves(high, low), has_grh=bool(is_global), **given)
    if not is_global:
        raise VerbsError(
            "the address has no GID, which RoCE needs; set is_global and grh.dgid, or give the "
            "program its GID index, such as -g 0"
        )
    given["sl"] &= 0xF
    given["dlid"] = 0
    path = AddressHandle(gid_of_halves(high, low), has_grh=True, **given)
    if path.sgid_index not in port.gid_table.rows or path.port_num != PORT_NUM:
        remedy = f"use port {PORT_NUM} and GID {port.gid_table.index_of(0)}"
        raise ProbedLimitError(f"port {path.port_num} has no GID {path.sgid_index}; {remedy}")
    return path


def attributes_of(port: ProgramPort, mask: QpMask, words: Sequence[int]) -> QpAttributes:
    """Read the attributes of a modify. Fields outside ``mask`` may hold anything."""
    new = QpAttributes()
    for name, value in zip(QP_FIELDS, words, strict=False):
        setattr(new, name, value)
    new.qp_state = QpState(new.qp_state) if mask & QpMask.STATE else QpState.RESET
    if mask & QpMask.AV:
        new.ah = path_of(port, words[len(QP_FIELDS) :])
    return new


def words_of(attributes: QpAttributes) -> list[int]:
    """Return the words that answer a query."""
    path = attributes.ah
    return [
        *(int(getattr(attributes, name)) for name in QP_FIELDS),
        any(path.dgid),
        *gid_halves(path.dgid),
        *(getattr(path, name) for name in _PATH_FIELDS),
    ]
