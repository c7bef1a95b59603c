"""The cache folder: one file for each entry, shared by all processes of a user.

A folder that is full, read-only or missing costs the cache and never the start.
"""

from __future__ import annotations

import atexit
import contextlib
import fcntl
import logging
import os
import shutil
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path

from kvlane.kernels.jit.origin import compiler_digest

SPARE_VARIABLE = "KVLANE_SPARE_DIR"
"""The variable by which a process lends its spare folder to its children."""
SET_SUFFIX = ".set"

_KEEP_UNUSED_S = 30 * 86_400
_CLAIM_PATIENCE_S = 90.0
"""A process waits so long for another that compiles its entry; that one may be frozen."""
_CLAIM_POLL_S = 0.05
_ONLY_WE_WRITE = 0o755
_MOVED = "moved"
_log = logging.getLogger(__name__)


def _cache_root() -> Path:
    """``KVLANE_CACHE_DIR``, else the XDG cache folder."""
    named = os.environ.get("KVLANE_CACHE_DIR")
    if named:
        return Path(named).absolute()
    xdg = os.environ.get("XDG_CACHE_HOME")
    home = os.path.expanduser("~")
    return (Path(xdg) if xdg else Path("/", home, ".cache")).absolute() / "kvlane"


def _forget_unused(current: Path) -> None:
    """Remove the folders of other versions that were not opened for a long time."""
    oldest = current.stat().st_mtime - _KEEP_UNUSED_S
    for folder in current.parent.glob("kernels-*"):
        with contextlib.suppress(OSError):
            if folder != current and folder.stat().st_mtime < oldest:
                shutil.rmtree(folder, ignore_errors=True)


class _Folders:
    """The user's folder, and a spare one that takes the entries which that one refuses."""

    def __init__(self) -> None:
        self.wanted = _cache_root() / f"kernels-{compiler_digest()}"
        lent = Path(os.environ.get(SPARE_VARIABLE, ""))
        self.spare = lent if self.wanted.name in lent.name else None
        self.refusal = ""
        self.functions_translated = 0
        self.has_warned = False
        try:
            self.wanted.mkdir(_ONLY_WE_WRITE, parents=True, exist_ok=True)
            with tempfile.TemporaryFile(dir=self.wanted):
                os.utime(self.wanted)
            _forget_unused(self.wanted)
        except OSError as error:
            self.refusal = error.strerror or str(error)

    def writable(self) -> Path:
        """The folder for new files."""
        return (self.make_spare() if self.refusal else None) or self.wanted

    def make_spare(self) -> Path | None:
        """The spare folder. Only this user can write there, and it ends with this process."""
        if self.spare is None:
            with contextlib.suppress(OSError):
                self.spare = Path(tempfile.mkdtemp(prefix=f"kvlane-{self.wanted.name}-"))
                atexit.register(_remove, self.spare, os.getpid())
        return self.spare

    def warn(self) -> None:
        """Log once that the user's folder takes no entries."""
        if not self.has_warned:
            self.has_warned = True
            _log.warning(
                "compiled kernels cannot be kept in %s (%s), so each start compiles them again; "
                "set KVLANE_CACHE_DIR to a writable folder with 20 MB free",
                self.wanted,
                self.refusal,
            )


def _remove(spare: Path, owner_pid: int) -> None:
    if os.getpid() == owner_pid:  # a forked child inherits the handler
        shutil.rmtree(spare, ignore_errors=True)


_folders = _Folders()

CACHE_DIR: Path = _folders.writable()
"""The folder that keeps compiled kernels between runs."""


def files_of(name: str) -> Iterator[Path]:
    """The cached files of this name. Each is marked as used."""
    for folder in (_folders.wanted, _folders.spare):
        if folder is not None and os.path.isfile(path := folder / name):
            with contextlib.suppress(OSError):
                os.utime(path)
            yield path


def remove_unused_files() -> None:
    """Remove the files that were not used for a long time; each edit of a kernel leaves some."""
    with contextlib.suppress(OSError):
        oldest_s = _folders.wanted.stat().st_mtime - _KEEP_UNUSED_S
        files = [path for path in _folders.wanted.iterdir() if path.is_file()]
        unused = [path for path in files if path.stat().st_mtime < oldest_s]
        # A set's mark goes first, because it promises entries that may go.
        marks = [path for path in files if unused and path.suffix == SET_SUFFIX]
        for path in marks + unused:
            path.unlink(missing_ok=True)


def has(name: str) -> bool:
    """True when one of the folders has such a file."""
    return any(files_of(name))


def save(name: str, content: bytes) -> None:
    """Keep an entry, in the spare folder if the user's refuses it."""
    if not _folders.refusal:
        try:
            _folders.wanted.mkdir(_ONLY_WE_WRITE, parents=True, exist_ok=True)
            _write(_folders.wanted, name, content)
            return
        except OSError as error:
            _folders.refusal = error.strerror or str(error)
    _folders.warn()
    with contextlib.suppress(OSError):
        _write(_folders.writable(), name, content)


def _write(folder: Path, name: str, content: bytes) -> None:
    unfinished = folder / f"{name}.{os.urandom(4).hex()}.part"
    try:
        unfinished.write_bytes(content)
        unfinished.replace(folder / name)
    finally:
        unfinished.unlink(missing_ok=True)


def refusal() -> str:
    """The reason why the user's folder takes no files; empty while it does."""
    return _folders.refusal


def wanted() -> Path:
    """The user's folder, even where it takes no files."""
    return _folders.wanted


def has_lost_entries() -> bool:
    """True when the user's folder has refused an entry."""
    return _folders.has_warned


def note_refusal(reason: str) -> None:
    """Learn from a child that the user's folder takes no files."""
    _folders.refusal = reason
    _folders.warn()


def note_movement() -> None:
    """Tell waiting processes that the compiler has translated one more function."""
    _folders.functions_translated += 1
    with contextlib.suppress(OSError):
        (_folders.writable() / _MOVED).touch()


def movement() -> list[int]:
    """A value that changes while any process with these folders compiles."""
    marks = [_folders.functions_translated]
    for folder in filter(None, (_folders.wanted, _folders.spare)):
        with contextlib.suppress(OSError):
            marks.append((folder / _MOVED).stat().st_mtime_ns)
    return marks


def child_environment(*, will_compile: bool = False) -> dict[str, str]:
    """The environment of a child that shares this process's entries, spare ones included."""
    spare = _folders.make_spare() if will_compile else _folders.spare
    return {**os.environ, **({SPARE_VARIABLE: str(spare)} if spare else {})}


@contextlib.contextmanager
def claim(name: str) -> Iterator[None]:
    """Keep other processes from compiling the same thing meanwhile.

    A claim ends with its process, and a forked child does not inherit it (``lockf``). Without a
    claim two processes do the same work, and nothing worse.
    """
    with contextlib.ExitStack() as held:
        with contextlib.suppress(OSError):
            _lock(held.enter_context((_folders.writable() / f"{name}.lock").open("ab")).fileno())
        yield


def _lock(descriptor: int) -> None:
    deadline_s = time.monotonic() + _CLAIM_PATIENCE_S
    while time.monotonic() < deadline_s:
        try:
            fcntl.lockf(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            return
        except (BlockingIOError, PermissionError):
            time.sleep(_CLAIM_POLL_S)
