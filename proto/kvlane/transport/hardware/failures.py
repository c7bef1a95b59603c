"""Translation of libibverbs errnos into kvlane errors.

The meaning depends on the call: ENOMEM is the locked memory limit for a registration, but a full
queue for a post. So each kind of call has its own table.
"""

from __future__ import annotations

import errno
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field

from kvlane.errors import ConfigError, LockedMemoryError, QueueFullError, VerbsError
from kvlane.transport.hardware.binding import Binding


class AbsentError(ConfigError):
    """A device or an address is not there. It may come later, as after a reboot."""


@dataclass(frozen=True, slots=True)
class Call:
    """The remedy and, if special, the exception class for each errno of one kind of call."""

    hints: Mapping[int, str] = field(default_factory=dict)
    errors: Mapping[int, type[VerbsError]] = field(default_factory=dict)


_NO_CODE = -1
"""pyverbs' ``error_code`` when it has no errno."""
GONE = "the device is gone or was reset; see `dmesg`"
_MEMLOCK = "raise it (ulimit -l unlimited, LimitMEMLOCK=infinity)"
_LIMIT = (
    f"the device is out of resources; lower the depth or the number in use. Or the limit of locked "
    f"memory is reached; {_MEMLOCK}"
)
_NO_LOCKING = f"the limit of locked memory is 0; {_MEMLOCK}"
_LOCKING = {errno.ENOMEM: LockedMemoryError, errno.EPERM: LockedMemoryError}
GONE_ERRNOS = (errno.ENODEV, errno.EIO)
_ANY = dict.fromkeys(GONE_ERRNOS, GONE)
_NO_ACCESS = (
    "this process may not use /dev/infiniband/uverbs*; give its user access, pass the device "
    "nodes into the container, and set PrivateDevices=no in a systemd unit"
)
_NO_DESCRIPTOR = "too many open files; raise the limit (ulimit -n, LimitNOFILE)"
_UNREACHABLE = (
    "no neighbour answers at that address; check the route, `ping` from the network interface of "
    "this GID, and that gid_index of both ends names addresses of one network"
)

OPENING = Call(
    {
        errno.EACCES: _NO_ACCESS,
        errno.EPERM: _NO_ACCESS,
        errno.ENOENT: _NO_ACCESS,
        errno.EMFILE: _NO_DESCRIPTOR,
    }
)
CREATING = Call(
    {
        errno.ENOMEM: _LIMIT,
        errno.EPERM: _NO_LOCKING,
        errno.EINVAL: "the device does not take these sizes; lower the depth",
        errno.EMFILE: _NO_DESCRIPTOR,
    },
    _LOCKING,
)
REGISTERING = Call(
    {
        errno.ENOMEM: f"the limit of locked memory is reached; {_MEMLOCK} or register less",
        errno.EPERM: _NO_LOCKING,
        errno.EFAULT: "the memory is not mapped, or is mapped read-only",
        errno.EINVAL: "the device does not offer this access to this memory",
        errno.EOPNOTSUPP: "the device does not offer this access to this memory",
    },
    _LOCKING,
)
CONNECTING = Call(
    {
        errno.ETIMEDOUT: _UNREACHABLE,
        errno.EHOSTUNREACH: _UNREACHABLE,
        errno.ENETUNREACH: _UNREACHABLE,
        errno.EINVAL: "the device refuses the peer's parameters; check that the GIDs of both ends "
        "are RoCE v2, and that the queue pair was not connected before",
    }
)
DESTROYING = Call({errno.EBUSY: "something that uses it is still open; close that first"})
POSTING = Call(
    {errno.EINVAL: "the device refuses such a request, or the queue pair's state"},
    {errno.ENOMEM: QueueFullError},
)
WORKING = Call()


def explained(doing: str, cause: object, code: int, call: Call) -> str:
    """Return the text of a failed call, with the remedy for its errno."""
    hint = call.hints.get(code) or _ANY.get(code)
    return f"{doing} failed ({cause}){f'; {hint}' if hint else ''}"


@contextmanager
def failing(binding: Binding, doing: str, call: Call) -> Iterator[None]:
    """Turn the binding's errors in the block into ``VerbsError`` with cause and remedy."""
    try:
        yield
    except (binding.error, OSError) as error:
        code = errno_of(error)
        raise call.errors.get(code, VerbsError)(explained(doing, error, code, call)) from error


def errno_of(error: Exception) -> int:
    """Return the errno of a binding's error, or 0. Some calls of pyverbs report it negated."""
    if isinstance(error, OSError):
        return error.errno or 0
    code = int(getattr(error, "error_code", _NO_CODE))
    return 0 if code == _NO_CODE else abs(code)
