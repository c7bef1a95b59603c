"""The C libraries: a platform wheel carries them, and a clone builds them at first use."""

from __future__ import annotations

import re
import shutil
import subprocess
import tempfile
from collections.abc import Mapping, Sequence
from pathlib import Path

from emulator.ibverbs.c_header import header_text
from emulator.ibverbs.cached_folder import cached_folder
from kvlane.errors import ConfigError
from kvlane.kernels.jit.origin import digest_of

SOURCES = Path(__file__).with_name("c")
SHIPPED = Path(__file__).with_name("built")
_UNMAPS = "libkvlane-unmaps.so"
_FOLDERS = {"libibverbs.so.1": "verbs", "librdmacm.so.1": "cm", _UNMAPS: "unmaps"}
"""The source folder for each SONAME. A library links with those before it."""
_ALIASES = {soname.removesuffix(".1"): soname for soname in _FOLDERS if soname != _UNMAPS}
"""Empty libraries that link with ours. ``dlopen`` prefers a loaded SONAME to every search path, so
these answer a program that asks for the name without a number."""
_SONAMES = (*_FOLDERS, *_ALIASES)
_PRIVATE_VERSIONS = range(17, 100)
"""Providers such as libmlx5 import symbols of IBVERBS_PRIVATE_N, and each release may raise N."""
_COMPILERS = ("cc", "gcc", "clang")
_FLAGS = (
    "-O2",
    "-std=gnu11",
    "-D_GNU_SOURCE",
    "-fPIC",
    "-shared",
    "-pthread",
    "-fno-strict-aliasing",
    "-Wl,-Bsymbolic",
)
_REMEDY = (
    "install kvlane's platform wheel, or `apt install gcc libibverbs-dev librdmacm-dev` "
    "(`dnf install gcc rdma-core-devel`)"
)


def _write_generated(work: Path) -> None:
    (work / "layout.h").write_text(header_text())
    registers = (f"void verbs_register_driver_{n}(void) {{}}\n" for n in _PRIVATE_VERSIONS)
    (work / "register_driver.h").write_text("".join(registers))
    nodes = (f"IBVERBS_PRIVATE_{n} {{}};\n" for n in _PRIVATE_VERSIONS)
    (work / "private.map").write_text("".join(nodes))


def _compile(command: Sequence[str | Path]) -> None:
    done = subprocess.run(command, capture_output=True, text=True, errors="replace", check=False)
    if done.returncode:
        errors = [line for line in done.stderr.splitlines() if "error" in line]
        reason = errors[0] if errors else done.stderr.strip()
        raise ConfigError(f"the RDMA libraries cannot be built ({reason}); {_REMEDY}")


def build_into(
    target: Path, more_flags: Sequence[str] = (), compilers: Sequence[str] = _COMPILERS
) -> None:
    """Compile the libraries into a new folder, or raise ``ConfigError``."""
    compiler = next(filter(None, map(shutil.which, compilers)), None)
    if compiler is None:
        raise ConfigError(f"the RDMA libraries are not built, and cc is missing; {_REMEDY}")
    target.mkdir()
    built: list[Path] = []
    with tempfile.TemporaryDirectory(prefix="kvlane-cc-") as work:
        _write_generated(Path(work))
        for soname, name in _FOLDERS.items():
            flags = [*_FLAGS, *more_flags, f"-I{work}", f"-I{SOURCES}", f"-Wl,-soname,{soname}"]
            files = list((SOURCES / name).rglob("*.c"))
            if soname == _UNMAPS:
                flags.append("-fno-sanitize=all")  # it runs before a sanitizer has started
                flags.append("-fno-omit-frame-pointer")  # which follows these through ``free``
            else:
                files += SOURCES.glob("*.c")
                for script in SOURCES / name / "symbols.map", Path(work, "private.map"):
                    flags += ["-Xlinker", f"--version-script={script}"]
            _compile([compiler, *flags, *sorted(files), *built, "-ldl", "-o", target / soname])
            built.append(target / soname)
    for alias, soname in _ALIASES.items():
        flags = ["-shared", "-nostdlib", f"-Wl,-soname,{alias}", "-Wl,--no-as-needed"]
        _compile([compiler, *flags, target / soname, "-o", target / alias])


def paths(*, watches_unmaps: bool = False) -> list[Path]:
    """Return the libraries' paths, and build them if need be.

    ``watches_unmaps`` adds the library that wraps ``free`` and ``munmap``.
    """
    folder = SHIPPED
    if not folder.is_dir():
        sources = [path.read_bytes() for path in sorted(SOURCES.rglob("*.*"))]
        digest = digest_of(header_text(), Path(__file__).read_bytes(), sources)
        folder = cached_folder(f"ibverbs-{digest}", build_into)
    return [folder / soname for soname in _SONAMES if watches_unmaps or soname != _UNMAPS]


def loader_variables(libraries: Sequence[Path], base: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that preload the libraries, after those that ``base`` preloads.

    A search path alone would miss the renamed copy of libibverbs in a wheel.
    """
    folder = str(libraries[0].parent)
    if re.search(r"[:;$]", folder):
        raise ConfigError(
            f"the loader cannot take the path {folder}; "
            "keep kvlane and KVLANE_CACHE_DIR in folders without ':', ';' and '$'"
        )
    variables = {}
    ours = [str(path) for path in libraries]
    if " " in folder:  # a space separates the entries of LD_PRELOAD
        variables["LD_LIBRARY_PATH"] = ":".join(filter(None, (folder, base.get("LD_LIBRARY_PATH"))))
        ours = [path.name for path in libraries]
    theirs = [
        each
        for each in re.findall("[^ :]+", base.get("LD_PRELOAD", ""))
        if Path(each).name not in _SONAMES
    ]
    variables["LD_PRELOAD"] = ":".join([*theirs, *ours])
    # AddressSanitizer refuses to start unless it is the first library, but works behind these.
    variables["ASAN_OPTIONS"] = f"verify_asan_link_order=0:{base.get('ASAN_OPTIONS', '')}"
    return variables
