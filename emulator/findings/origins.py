"""Origins: the process and the stack of a call, and the source lines of a stack."""

from __future__ import annotations

import re
import subprocess
from collections.abc import Iterator
from contextlib import suppress
from functools import lru_cache
from pathlib import Path
from typing import NamedTuple

from kvlane.base.text.plain_text import plain_text

MAX_FRAMES = 8
_COMMAND_CHARACTERS = 200
_LOOKUP_S = 30
_LIBC = "libc.so.6"
_TOOLS = ("libibverbs.so", "librdmacm.so", "libkvlane-unmaps.so", "libasan.so")
_PYTHON = re.compile(r"/(pyverbs/.*|(lib)?python[^/]*)$")
_INLINE_VERB = re.compile(r"^_*ibv_|/(infiniband/|rdma/rdma_)verbs\.h:")
"""The functions of rdma-core's headers, which stand between a program and each verb."""
_LINE = re.compile(r"(?P<function>.*)\n(?P<line>.*:[1-9]\d*)(?: \(discriminator \d+\))?")


class CodeAddress(NamedTuple):
    """An instruction of a compiled program."""

    module: str
    offset: int


class Origin(NamedTuple):
    """The caller of a verb."""

    pid: int
    command: str
    frames: tuple[CodeAddress | str, ...]
    """The innermost comes first. Python's frames are text already."""
    ancestors: tuple[int, ...] = ()

    def source_lines(self) -> list[str]:
        """Describe the frames, up to the C library's. For compiled code this starts processes."""
        lines: list[str] = []
        for frame in self.frames:
            if isinstance(frame, CodeAddress) and lines and Path(frame.module).name == _LIBC:
                break
            lines += [frame] if isinstance(frame, str) else _source_lines(frame)
        return [plain_text(line) for line in lines[:MAX_FRAMES]]


def command_of(pid: int) -> str:
    """Return a process's command line, or nothing if it has gone."""
    try:
        words = Path(f"/proc/{pid}/cmdline").read_bytes().decode(errors="replace").split("\0")
    except OSError:
        return ""
    return plain_text(" ".join(words).strip()[:_COMMAND_CHARACTERS])


def ancestors_of(pid: int) -> Iterator[int]:
    """Yield a process's parent, the parent of that, and so on."""
    with suppress(OSError):
        while pid := int(Path(f"/proc/{pid}/stat").read_bytes().rpartition(b")")[2].split()[1]):
            yield pid


def frames_of(text: str) -> Iterator[CodeAddress | str]:
    """Read the C libraries' lines: Python's frames, and those with an offset in hex and a module.

    Python's frames take the place of the interpreter's and of pyverbs' own.
    """
    python_frames = re.findall(r"^py (.+)\n", text, re.MULTILINE)
    for found in re.finditer(r"^([0-9a-f]+) (.+)\n", text, re.MULTILINE):
        if python_frames and _PYTHON.search(found[2]):
            break
        if not Path(found[2]).name.startswith(_TOOLS):
            yield CodeAddress(found[2], int(found[1], 16))
    yield from python_frames


def _source_lines(address: CodeAddress) -> list[str]:
    modified_ns = 0
    with suppress(OSError):
        modified_ns = Path(address.module).stat().st_mtime_ns
    return _look_up(address, modified_ns)


@lru_cache(4096)
def _look_up(address: CodeAddress, _modified_ns: int) -> list[str]:
    """Ask addr2line, which names a function for each that is inlined there."""
    words = ["addr2line", "-fiC", "-e", address.module, hex(address.offset)]
    try:
        done = subprocess.run(words, capture_output=True, check=False, timeout=_LOOKUP_S)
        lines = done.stdout.decode(errors="replace").splitlines()
    except (OSError, subprocess.TimeoutExpired):
        lines = []
    pairs = (_LINE.fullmatch("\n".join(lines[at : at + 2])) for at in range(0, len(lines), 2))
    if not (known := [pair for pair in pairs if pair]):
        return [f"{address.module}+{address.offset:#x}"]
    frames = (f"{pair['function']} at {pair['line']}" for pair in known)
    return [frame for frame in frames if not _INLINE_VERB.search(frame)]
