"""Held: sets are compiled once and with progress, and no trouble with that ends a start."""

from __future__ import annotations

import json
import os
import platform
import shutil
import sys
import zlib
from dataclasses import replace
from pathlib import Path

import pytest

from dpu_agent.cache.policy.registry import POLICIES
from kvlane.errors import ConfigError
from kvlane.kernels import warm_ups
from kvlane.kernels.jit import ahead, catalogue, folder, shipped, shipping
from kvlane.kernels.jit.machine_code import MachineCode
from kvlane.kernels.jit.origin import origin
from kvlane.kernels.jit.progress import Patience, Progress
from tests.support.repository import PACKAGES, ROOT, run_python

SECOND_NS = 1_000_000_000
START = """
from kvlane.kernels.jit.ahead import compile_sets
from kvlane.kernels.native.rawmem import copy, publish
is_whole = compile_sets(["one", "two", "unknown"])
copy(0, 0, 0), publish()
print(is_whole, "compiled here:", len(copy.stats.cache_misses) + len(publish.stats.cache_misses))
"""
SHIP = """
import platform
from kvlane.kernels.jit import shipped, shipping
shipping.ship(shipped.FOLDER, platform.machine(), {})
"""
AHEAD = "True compiled here: 0\n"
SETS = {
    "one": [["kvlane.kernels.native.rawmem:copy", *["int64"] * 3]],
    "two": [["kvlane.kernels.native.rawmem:publish"]],
}
FULL_DISK = """
import errno, os, pathlib, sys
if "kvlane.kernels.jit.worker" in sys.orig_argv:
    print("a line without its end", end="")
write = pathlib.Path.write_bytes
def write_bytes(path, content):
    if content and path.parent.parent.name == "cache":
        raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
    return write(path, content)
pathlib.Path.write_bytes = write_bytes
"""


@pytest.fixture
def site(tmp_path: Path) -> Path:
    """A folder with a copy of kvlane whose catalogue is small."""
    shutil.copytree(PACKAGES["kvlane"], tmp_path / "kvlane")
    write_catalogue(tmp_path, SETS)
    return tmp_path


def write_catalogue(site: Path, sets: dict[str, list[list[str]]]) -> None:
    (site / "kvlane/kernels/jit/entries.json").write_text(json.dumps({"sets": sets, "tuples": {}}))


def start(site: Path, program: str = START) -> tuple[str, list[str]]:
    variables = {"KVLANE_CACHE_DIR": str(site / "cache"), "NUMBA_DISABLE_JIT": "0"}
    done = run_python(["-c", program], cwd=site, search=[site], env=variables)
    assert done.returncode == 0, done.stderr
    return done.stdout, [line for line in done.stderr.splitlines() if " done, " not in line]


@pytest.mark.slow
def test_the_first_start_compiles_and_a_comment_costs_nothing(site: Path) -> None:
    printed, (line,) = start(site)
    (kept,) = (site / "cache").iterdir()
    assert (printed, line) == (AHEAD, f"kvlane: compiling 2 kernels, once, into {kept}")
    with (site / "kvlane/kernels/native/rawmem.py").open("a") as source:
        source.write("# edited\n")
    assert start(site) == (AHEAD, [])


def ship(site: Path, *sets: str) -> Path:
    start(site, SHIP.format(list(sets)))
    shutil.rmtree(site / "cache")
    return site / "kvlane/kernels/jit/compiled"


@pytest.mark.slow
def test_shipped_kernels_serve_only_the_supported_releases_of_numba(site: Path) -> None:
    facts = ship(site, "one", "two") / shipped.ORIGIN_FILE
    theirs = json.loads(facts.read_text())
    facts.write_text(json.dumps(theirs | {"numba": "0.64.7", "llvmlite": "0.1"}))
    assert start(site) == (AHEAD, [])

    facts.write_text(json.dumps(theirs | {"numba": "0.1"}))
    printed, (line,) = start(site)
    assert printed == AHEAD
    assert f"the wheel's kernels are for numba 0.1, not {origin()['numba']}" in line


@pytest.mark.slow
def test_sets_that_are_not_shipped_are_compiled(site: Path) -> None:
    ship(site, "one")
    printed, (line,) = start(site)
    assert printed == AHEAD
    assert "compiling 1 kernels" in line


@pytest.mark.slow
def test_shipped_code_that_is_damaged_or_lacks_a_c_function_is_not_loaded(site: Path) -> None:
    damaged, needy = ship(site, "one", "two").glob("*.kernel")
    damaged.write_bytes(damaged.read_bytes()[:-9])
    code = MachineCode.from_bytes(needy.read_bytes())
    needy.write_bytes(replace(code, imports=frozenset({"kvlane_absent"})).to_bytes())
    assert start(site) == ("True compiled here: 2\n", [])
    check = "from kvlane.kernels.jit.shipping import *; print(*unloadable(common_sets()))"
    assert start(site, check) == ("one two\n", [])


@pytest.mark.parametrize(
    ("fields", "cause"),
    [
        ({"holds_addresses": True}, "has an address"),
        ({"imports": {"memcpy", "numba_dict_new"}}, "calls numba_dict_new,"),
        ({"constants": {"environment": [catalogue.types.int64]}}, "an object of numba"),
    ],
)
def test_code_that_might_not_fit_is_not_shipped(fields: dict[str, object], cause: str) -> None:
    code = MachineCode("name", b"", {}, catalogue.types.int64, frozenset())
    assert b"numba" not in zlib.decompress(shipping.portable(code).to_bytes())
    with pytest.raises(ConfigError, match=cause):
        shipping.portable(replace(code, **fields))


def test_shipped_kernels_fit_every_numba_that_pip_allows() -> None:
    minors = [int(release.removeprefix("0.")) for release in shipped.NUMBA_RELEASES]
    assert minors == list(range(minors[0], minors[-1] + 1))
    assert f'"numba>=0.{minors[0]},<0.{minors[-1] + 1}"' in (ROOT / "pyproject.toml").read_text()


def test_unused_files_are_removed_with_the_marks_of_sets(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KVLANE_CACHE_DIR", str(tmp_path))
    monkeypatch.setattr(folder, "_folders", folder._Folders())
    for name in ("unused.kernel", "used.kernel", "used.set"):
        folder.save(name, b"")
        os.utime(folder.wanted() / name, (1, 1))
    assert all(map(folder.has, ("used.kernel", "used.set")))
    folder.remove_unused_files()
    assert os.listdir(folder.wanted()) == ["used.kernel"]


@pytest.mark.slow
@pytest.mark.parametrize("cause", ["No space left on device", "Not a directory"])
def test_a_folder_that_refuses_costs_only_the_cache(cause: str, site: Path) -> None:
    (site / ("sitecustomize.py" if "space" in cause else "cache")).write_text(FULL_DISK)
    printed, (_, warning) = start(site)
    assert printed == AHEAD
    assert all(part in warning for part in (str(site / "cache"), cause, "KVLANE_CACHE_DIR"))
    assert not list(site.rglob("*.set")), "the next start would compile without a word"


@pytest.mark.slow
def test_a_stale_row_leaves_its_kernel_to_the_first_call(site: Path) -> None:
    write_catalogue(site, SETS | {"two": [["kvlane.kernels.native.rawmem:gone"]]})
    printed, (_, warning) = start(site)
    assert printed == "False compiled here: 1\n"
    assert "kvlane.kernels.native.rawmem:gone" in warning


@pytest.mark.parametrize(
    ("worker", "stall_s", "cause"),
    [("input(); exit(9)", 60, "ended with 9"), ("input(); input()", 0, "no kernel was compiled")],
)
def test_a_worker_that_dies_or_stalls_is_named(
    worker: str,
    stall_s: int,
    cause: str,
    monkeypatch: pytest.MonkeyPatch,
    caplog: pytest.LogCaptureFixture,
) -> None:
    monkeypatch.setattr(ahead, "WORKER", ("-c", worker))
    monkeypatch.setattr(ahead, "STALL_NS", stall_s * SECOND_NS)
    monkeypatch.setattr(ahead, "_missing", list)
    assert not ahead.compile_sets([warm_ups.DRIVER])
    assert cause in caplog.text


@pytest.mark.parametrize("fact", [*sorted(origin().keys() - {"llvmlite"}), "processor"])
def test_each_difference_from_a_wheel_is_named(
    fact: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(shipped, "FOLDER", tmp_path)
    monkeypatch.setitem(shipped.BASELINES, platform.machine(), shipped.Baseline("new", ("other",)))
    (tmp_path / shipped.ORIGIN_FILE).write_text(json.dumps(origin() | {fact: "other"}))
    assert fact in shipped.misfit()
    assert "other" in shipped.misfit()


def test_every_name_that_a_start_asks_for_is_a_set() -> None:
    names = [value for name, value in vars(warm_ups).items() if name.isupper()]
    names += warm_ups.policy_sets(POLICIES)
    for link in ("udp", "pcie", "raw"):
        names += warm_ups.device_sets("emulator", {"link": link})
    assert [name for name in names if not catalogue.sets().get(name)] == []


def test_every_row_names_a_kernel_and_its_arguments() -> None:
    for rows in catalogue.sets().values():
        for entry in map(catalogue.entry_of, rows):
            function = getattr(entry.kernel, "py_func", entry.kernel)
            assert len(entry.arguments) == function.__code__.co_argcount, function


def test_a_log_gets_the_count_every_15_seconds(capsys: pytest.CaptureFixture[str]) -> None:
    said: list[str] = []
    progress = Progress(40, said.append, iter(range(0, 99 * SECOND_NS, SECOND_NS)).__next__)
    for _ in range(31):
        progress.done += 1
        progress.show()
    assert said == [f"compiling kernels: {n} of 40 done, {n} s" for n in (15, 30)]
    assert capsys.readouterr().err == ""


def test_a_terminal_gets_one_line_that_changes(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sys.stderr, "isatty", lambda: True)
    progress = Progress(40, pytest.fail, lambda: 0)
    progress.show()
    progress.erase()
    assert capsys.readouterr().err == "\r\x1b[Kkvlane: compiling kernels: 0 of 40 done, 0 s\r\x1b[K"


@pytest.mark.slow
def test_a_time_limit_starts_again_when_another_process_compiles(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("KVLANE_CACHE_DIR", str(tmp_path / "cache"))
    monkeypatch.setattr(folder, "_folders", folder._Folders())
    patience = Patience(10, iter([0, 9, 50, 59, 60]).__next__)
    assert not patience.is_over()
    start(tmp_path, "from kvlane.kernels.native.rawmem import publish; publish()")
    assert [patience.is_over() for _ in range(3)] == [False, False, True]
