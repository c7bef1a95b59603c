"""The subjects of the upstream tests, each with its launcher, its floor and its allowed skips."""

from __future__ import annotations

import re
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path

from tests.conformance import machine


@dataclass(frozen=True)
class AllowedSkip:
    """A reason for which a test may be skipped."""

    name: str
    reason: str
    """Pattern that the whole reason must match."""
    why: str
    tests: str
    """Pattern of the tests that may give it: a reason alone often says too little."""


@dataclass(frozen=True)
class Subject:
    """An implementation of verbs on the emulated NIC. Each runs all modules of the suite."""

    name: str
    launcher: Callable[[Sequence[str]], Sequence[str]]
    """From the devices' options to the command before the path of a Python program."""
    programs: Callable[[Path, Sequence[machine.Device]], Path]
    """Writes the system tools that the subject does not bring, and returns their folder."""
    floor: int
    """The number of tests that must pass, so that skipping everything is a failure."""
    skips: tuple[AllowedSkip, ...]

    def allowed_skip(self, test: str, reason: str) -> AllowedSkip | None:
        """The entry that allows ``test`` to be skipped for ``reason``, if any does."""
        for allowed in self.skips:
            if re.fullmatch(allowed.reason, reason) and re.fullmatch(allowed.tests, test):
                return allowed
        return None


_SKIPS_OF_BOTH = (
    AllowedSkip(
        "XRC",
        r"Create XRCD is not supported",
        "extended reliable connections, which the device does not have",
        tests=r".*xrc.*",
    ),
    AllowedSkip(
        "on-demand paging",
        r"ODP is not supported - No ODP caps",
        "regions whose pages are not pinned, which the device does not have",
        tests=r"Mlx5MkeyTest\.test_odp_mkey_list_new_api",
    ),
    AllowedSkip(
        "raw packet",
        r"Create Raw Packet QP with.* is not supported"
        r"|To Create RAW QP must be done by root on Ethernet link layer",
        "Ethernet frames that bypass the transport, which the device does not have",
        tests=r"QPTest\.\w*_raw_\w+",
    ),
    AllowedSkip(
        "multicast",
        r"Multicast is not supported on this device",
        "multicast groups, which the device does not have",
        tests=r"CMTestCase\.\w*multicast\w*",
    ),
    AllowedSkip(
        "huge pages",
        r"Huge pages of size 2M is not supported in this platform"
        r"|There are no huge pages of size 2M allocated",
        "a setting of the machine, not of the device",
        tests=r"ParentDomainTrafficTest\.test_huge_page_traffic",
    ),
)

_SKIPS_OF_C = (
    AllowedSkip(
        "device memory",
        r"Device memory is not supported",
        "memory on the card, which the C libraries do not offer",
        tests=r"(DMTest|SharedDMTest|DeviceMemoryAPITest|DeviceMemoryTest)\.\w+",
    ),
    AllowedSkip(
        "GPU buffers",
        r"(Allocating dmabuf is not supported by|Lack of permission to access) /dev/dri/renderD128"
        r"|Device /dev/dri/renderD128 is not present",
        "the real pyverbs needs a GPU to allocate a dma-buf",
        tests=r"(DmaBufMRTest|DmaBufTestCase)\.\w+",
    ),
    AllowedSkip(
        "parent domains",
        r"Parent Domain is not supported on this device",
        "domains with a program's own allocator, which the C libraries do not offer",
        tests=r"ParentDomainTrafficTest\.\w+",
    ),
    AllowedSkip(
        "FLUSH and ATOMIC WRITE",
        r"Extended QP is not supported on this device",
        "two operations that the C libraries do not offer",
        tests=r"QpExTestCase\.test_qp_ex_rc_(atomic_write|flush|flush_type_violate)",
    ),
    AllowedSkip(
        "imported objects",
        r"Importing a device is not supported",
        "objects of another context, which the C libraries cannot import",
        tests=r"SharedPDTestCase\.test_imported_rc_ex_rdma_write",
    ),
)

DROP_IN = Subject("drop-in", machine.drop_in, machine.make_programs, 148, _SKIPS_OF_BOTH)
C_LIBRARIES = Subject(
    "c-libraries", machine.real_pyverbs, machine.make_ip, 121, (*_SKIPS_OF_BOTH, *_SKIPS_OF_C)
)
SUBJECTS = {subject.name: subject for subject in (DROP_IN, C_LIBRARIES)}
