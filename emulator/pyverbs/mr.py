"""Memory regions and memory windows."""

from __future__ import annotations

import ctypes
import errno
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any, ClassVar, NamedTuple

from emulator.devices import fabric
from emulator.devices.port import Port
from emulator.injection.plan import Verb
from emulator.pyverbs._absent import absent_call
from emulator.pyverbs._structure import PlainObject, read_only, text_lines, u32, u64
from emulator.pyverbs.base import PyverbsCM, explained, not_supported, verbs_errors
from emulator.pyverbs.dmabuf import DmaBuf, is_writable, mapped_range
from emulator.pyverbs.libibverbs_enums import (
    ibv_access_flags,
    ibv_mw_type,
    ibv_rereg_mr_err_code,
    ibv_rereg_mr_flags,
)
from emulator.pyverbs.mem_alloc import Buffer
from emulator.pyverbs.pd import PD
from emulator.pyverbs.pyverbs_error import PyverbsRDMAError, PyverbsUserError
from emulator.pyverbs.utils import rereg_error_to_str
from kvlane.transport.verbs.enums import AccessFlags, MwType

if TYPE_CHECKING:
    from emulator.pyverbs.device import DM

_SHARED_KIND = "mr"
_Access = ibv_access_flags
_UNSUPPORTED_ACCESS = _Access.IBV_ACCESS_ON_DEMAND | _Access.IBV_ACCESS_FLUSH_PERSISTENT
_KNOWN_ACCESS = sum(member.value for member in ibv_access_flags)
_ENGINE_ACCESS = sum(member.value for member in AccessFlags)
_ALL_REREG_FLAGS = sum(member.value for member in ibv_rereg_mr_flags)
_MAX_ADDRESS = 1 << 63


class _Shared(NamedTuple):
    """The properties of a region that an importing context needs."""

    key: int
    length: int


class MR(PyverbsCM):
    """A memory region; it allocates a buffer unless given an address. lkey and rkey are equal."""

    _kind: ClassVar[str] = "mr"
    _port: Port | None = None
    _key: int
    _length: int
    _handle: int
    buf: int = read_only("_address", "The region's address; 0 after ``close``.")
    lkey: int = read_only("_key", "The key for work requests.")
    rkey: int = read_only("_key", "The key for peers.")
    length: int = read_only("_length", "The region's length in bytes.")
    handle: int = read_only("_handle", "The handle by which another context imports the region.")

    def __init__(
        self,
        creator: Any,
        length: int = 0,
        access: int = 0,
        address: int | None = None,
        implicit: bool = False,
        *,
        handle: int | None = None,
    ) -> None:
        """Register memory with ``creator``, a PD or CM ID, or import a region by ``handle``.

        ``implicit`` (the whole address space) needs on-demand paging, which the device lacks.
        """
        self.pd: PD | None = None
        self._buffer: Buffer | None = None
        self._address = address or 0
        self._is_imported = handle is not None
        owner = creator if isinstance(creator, PD) else creator.pd
        failed = f"Failed to register a MR. length: {length}, access flags: {int(access)}"
        if handle is not None:
            self._import(owner, handle)
        elif implicit:
            not_supported(failed)
        else:
            self._register(owner, int(length), _checked_access(int(access), failed), failed)
        self.pd = owner
        self._port = owner.ctx.port
        owner.add_ref(self)
        if owner is not creator:
            creator.add_ref(self)

    def _import(self, pd: PD, handle: int) -> None:
        shared = pd.ctx.port.shared.get((_SHARED_KIND, handle))
        if shared is None:
            raise PyverbsRDMAError("Failed to import MR", errno.ENOENT)
        self._key, self._length, self._handle = shared.key, shared.length, handle

    def _register(
        self, pd: PD, length: int, access: int, failed: str, iova: int | None = None
    ) -> None:
        if not 0 <= self._address <= self._address + length < _MAX_ADDRESS:
            raise PyverbsRDMAError(failed, errno.EINVAL)
        pd.ctx.admit(Verb.REG_MR, failed)
        if not self._address and length:
            huge_pages = bool(access & _Access.IBV_ACCESS_HUGETLB)
            self._buffer = Buffer(length, huge_pages=huge_pages)
            self._address = self._buffer.addr
        port = pd.ctx.port
        with verbs_errors(failed), port.nic.engine() as engine:
            start, access = port.program.owner | self._address, access & _ENGINE_ACCESS
            self._key = engine.regions.register(
                start,
                length,
                access,
                pd.number,
                self._buffer,
                self._address if iova is None else iova,
            )
        self._length = length
        self._handle = port.new_handle()
        port.shared[_SHARED_KIND, self._handle] = _Shared(self._key, length)

    def __del__(self) -> None:
        if self._port is not None and self._port.sanitizer is not None:
            # The end of a function drops its objects in any order, and a send may still be held.
            fabric.finish_sends()
        super().__del__()

    def unimport(self) -> None:
        """Release an imported region; its owner keeps it."""
        self.close()

    def close(self) -> None:
        """Deregister, and free the buffer that was allocated for it."""
        if self._port is not None and self.pd is not None and not self._is_imported:
            self.pd.ctx.removal.refuse_destruction("Failed to dereg MR")
            with verbs_errors("Failed to dereg MR"):
                self._port.faults.admit(Verb.DEREG_MR)
        port, self._port = self._port, None
        if port is None:
            return
        if not self._is_imported:
            port.shared.pop((_SHARED_KIND, self._handle), None)
            with verbs_errors("Failed to dereg MR"), port.settled_engine() as engine:
                engine.regions.deregister(self._key)
        self._buffer = None
        self._address = 0

    def rereg(
        self, flags: int, pd: PD | None = None, addr: int = 0, length: int = 0, access: int = 0
    ) -> None:
        """Change the domain, access or memory, as ``flags`` selects; the key stays the same."""
        flags = int(flags)
        codes = ibv_rereg_mr_err_code
        if not 0 < flags <= _ALL_REREG_FLAGS:
            raise _rereg_error(codes.IBV_REREG_MR_ERR_INPUT)
        new_pd = pd if flags & ibv_rereg_mr_flags.IBV_REREG_MR_CHANGE_PD else None
        moves = flags & ibv_rereg_mr_flags.IBV_REREG_MR_CHANGE_TRANSLATION
        changes_access = flags & ibv_rereg_mr_flags.IBV_REREG_MR_CHANGE_ACCESS
        if flags & ibv_rereg_mr_flags.IBV_REREG_MR_CHANGE_PD and pd is None:
            raise _rereg_error(codes.IBV_REREG_MR_ERR_INPUT)
        if moves and not 0 < addr <= addr + length < _MAX_ADDRESS:
            raise _rereg_error(codes.IBV_REREG_MR_ERR_INPUT)
        failed = f"Failed to rereg MR: {rereg_error_to_str(codes.IBV_REREG_MR_ERR_CMD)}"
        port = self._require_port()
        with verbs_errors(failed), port.settled_engine() as engine:
            engine.regions.change(
                self._key,
                access=_checked_access(access, failed) if changes_access else None,
                pd=new_pd.number if new_pd is not None else None,
                memory=(port.program.owner | addr, length, None) if moves else None,
                iova=addr,
            )
        if moves:
            self._buffer, self._address, self._length = None, addr, length
            port.shared[_SHARED_KIND, self._handle] = _Shared(self._key, length)
        if new_pd is not None and self.pd is not None:
            self.pd.remove_ref(self)
            self.pd = new_pd
            new_pd.add_ref(self)

    def write(self, data: str | bytes, length: int, offset: int = 0) -> None:
        """Copy the first ``length`` bytes of ``data`` into the region."""
        data = data.encode() if isinstance(data, str) else data
        if length > len(data):
            raise PyverbsUserError(f"length is {length}, but the data has {len(data)} bytes")
        ctypes.memmove(self._checked(offset, length), bytes(data), length)

    def read(self, length: int, offset: int) -> bytes:
        """Copy bytes out of the region."""
        return ctypes.string_at(self._checked(offset, length), length)

    def _checked(self, offset: int, length: int) -> int:
        """Return the address of a range, or raise if the range is outside the region."""
        if offset < 0:
            raise PyverbsUserError(f"Invalid offset {offset}")
        if not self._address or length < 0:
            raise PyverbsUserError(f"The MR buffer isn't allocated or length {length} is invalid")
        if offset + length > self._length:
            raise PyverbsUserError(
                f"{length} bytes at offset {offset} are not inside the region, which has "
                f"{self._length} bytes"
            )
        return self._address + offset

    def _require_port(self) -> Port:
        if self._port is None:
            raise PyverbsUserError("the memory region is closed")
        return self._port

    def __str__(self) -> str:
        return "MR:\n" + text_lines(
            ("lkey", self.lkey),
            ("rkey", self.rkey),
            ("length", self.length),
            ("buf", self.buf),
            ("handle", self.handle),
        )


def _checked_access(access: int, failed: str) -> int:
    if access & _UNSUPPORTED_ACCESS:
        not_supported(failed)
    if access & ~_KNOWN_ACCESS:
        raise PyverbsRDMAError(failed, errno.EINVAL)
    return access


def _rereg_error(code: ibv_rereg_mr_err_code) -> PyverbsRDMAError:
    return PyverbsRDMAError(f"Failed to rereg MR: {rereg_error_to_str(code)}", errno.EINVAL)


@dataclass(eq=False, repr=False)
class MWBindInfo(PlainObject):
    """The part of a region that a memory window exposes."""

    mr: MR
    addr: int = u64()
    length: int = u64()
    mw_access_flags: int = u32()

    def __str__(self) -> str:
        return "MWBindInfo:\n" + text_lines(
            ("Addr", self.addr), ("Length", self.length), ("MW access flags", self.mw_access_flags)
        )


@dataclass(eq=False, repr=False)
class MWBind(PlainObject):
    """A request to bind a window of type 1."""

    info: MWBindInfo
    send_flags: int = u32()
    wr_id: int = u64(0)

    def __str__(self) -> str:
        return "MWBind:\n" + text_lines(("WR id", self.wr_id), ("Send flags", self.send_flags))


class MW(PyverbsCM):
    """A memory window: a key that grants access to part of a region while it is bound."""

    _kind: ClassVar[str] = "mw"
    _port: Port | None = None

    rkey: int = u32()
    """The key from the latest bind."""

    def __init__(self, pd: PD, mw_type: int) -> None:
        failed = "Failed to allocate MW"
        if mw_type not in list(MwType):
            raise PyverbsRDMAError(failed, errno.EINVAL)
        self.type = MwType(mw_type)
        port = pd.ctx.port
        with verbs_errors(failed), port.nic.engine() as engine:
            self.rkey = engine.regions.alloc_window(pd.number, MwType(mw_type))
        self.handle = self._allocated_key = self.rkey
        self._port = port
        self.pd = pd
        pd.add_ref(self)

    def close(self) -> None:
        """Free the window and invalidate its key."""
        port, self._port = self._port, None
        if port is not None:
            with verbs_errors("Failed to dealloc MW"), port.nic.engine() as engine:
                engine.regions.dealloc_window(self._allocated_key)

    def __str__(self) -> str:
        return "MW:\n" + text_lines(
            ("Rkey", self.rkey), ("Handle", self.handle), ("MW Type", mwtype2str(self.type))
        )


class DMMR(MR):
    """A region of device memory: addresses in it count from 0."""

    def __init__(self, pd: PD, length: int, access: int, dm: DM, offset: int) -> None:
        access, length = int(access), int(length)
        failed = f"Failed to register a device MR. length: {length}, access flags: {access}"
        is_inside = 0 <= offset <= offset + length <= dm.length
        if not is_inside or not access & _Access.IBV_ACCESS_ZERO_BASED:
            raise PyverbsRDMAError(failed, errno.EINVAL)
        self.pd = pd
        self.dm = dm
        self._buffer = dm.buffer
        self._address = dm.buffer.addr + offset
        self._is_imported = False
        self._register(pd, length, _checked_access(access, failed), failed)
        # Hide the address: programs must access this memory through the device.
        self._address = 0
        self._port = pd.ctx.port
        pd.add_ref(self)
        dm.add_ref(self)

    def write(self, data: str | bytes, length: int, offset: int = 0) -> None:
        """Write to the device memory."""
        data = data.encode() if isinstance(data, str) else data
        self.dm.copy_to_dm(offset, data, length)

    def read(self, length: int, offset: int) -> bytes:
        """Read from the device memory."""
        return self.dm.copy_from_dm(offset, length)


class DmaBufMR(MR):
    """A region in a DMA buffer, or in any descriptor that can be mapped.

    Work requests name its bytes by their offsets in the descriptor, and ``buf`` is 0.
    """

    buf = 0

    def __init__(
        self,
        pd: PD,
        length: int,
        access: int,
        dmabuf: DmaBuf | int | None = None,
        offset: int = 0,
        gpu: int = 0,
        gtt: int = 0,
    ) -> None:
        """Register ``length`` bytes from ``offset`` on; without ``dmabuf``, in a new buffer."""
        access, length, offset = int(access), int(length), int(offset)
        failed = f"Failed to register a dma-buf MR. length: {length}, access flags: {access}"
        dmabuf = DmaBuf(length + offset, gpu, gtt) if dmabuf is None else dmabuf
        fd = dmabuf.fd if isinstance(dmabuf, DmaBuf) else dmabuf
        with explained(failed):
            self._is_writable = is_writable(fd)
            if access & _Access.IBV_ACCESS_LOCAL_WRITE and not self._is_writable:
                remedy = "open it for writing too, or omit IBV_ACCESS_LOCAL_WRITE"
                raise OSError(errno.EACCES, f"the descriptor is read-only; {remedy}")
            self._buffer = buffer = mapped_range(fd, offset, length)
        self._address, self._is_imported = buffer.first_byte, False
        self._register(pd, length, _checked_access(access, failed), failed, iova=offset)
        self.pd, self.offset, self._port = pd, offset, pd.ctx.port
        self.dmabuf: DmaBuf | int | None = dmabuf
        pd.add_ref(self)
        if isinstance(dmabuf, DmaBuf):
            dmabuf.add_ref(self)

    def close(self) -> None:
        """Deregister, and free the buffer that was allocated for it."""
        super().close()
        self.dmabuf = None

    rereg = absent_call("Failed to rereg a dma-buf MR")

    def write(self, data: str | bytes, length: int, offset: int = 0) -> None:
        """Copy the first ``length`` bytes of ``data`` into the region."""
        if not self._is_writable:
            raise PyverbsUserError("the descriptor is read-only; open it for writing too")
        super().write(data, length, offset)


def mwtype2str(mw_type: int) -> str:
    """Name of an ``ibv_mw_type``."""
    if mw_type in list(MwType):
        return str(ibv_mw_type(mw_type).name)
    return f"Unknown MW type ({mw_type})"
