"""The conformance harness fails a run for everything that it must fail a run for."""

from __future__ import annotations

import dataclasses
import hashlib
import io
import json
import re
import subprocess
import sys
import tarfile
from collections.abc import Sequence
from pathlib import Path, PurePosixPath

import pytest

from tests.conformance import crypto_details, machine, report, sdist
from tests.conformance.__main__ import DOCUMENT, judge, main, options
from tests.conformance.runner import (
    FAILED,
    PASSED,
    SKIPPED,
    Launch,
    ModuleRun,
    Outcome,
    on_any_device,
    run_module,
)
from tests.conformance.subjects import C_LIBRARIES, DROP_IN, SUBJECTS, Subject
from tests.conformance.suite import MODULES, TOTAL, listed_tests
from tests.conformance.verdict import complaints
from tests.support.repository import ROOT

LONG_S = 60.0
each_subject = pytest.mark.parametrize("subject", SUBJECTS.values(), ids=SUBJECTS)

ARGS_PARSER = """
class Parser:
    def parse_args(self):
        pass


parser = Parser()
"""

MIXED = """
import random
import unittest


class Mixed(unittest.TestCase):
    def test_passes(self):
        pass

    def test_fails(self):
        self.assertEqual(1, 2, "one is not two")

    def test_errs(self):
        raise RuntimeError("it broke")

    def test_is_declined(self):
        raise unittest.SkipTest("Multicast is not supported on this device")

    def test_fails_in_a_part(self):
        for part in range(3):
            with self.subTest(part=part):
                self.assertNotEqual(part, 1)

    def test_draws(self):
        raise unittest.SkipTest(str(random.getrandbits(64)))
"""

HANGING = """
import threading
import unittest


class Hanging(unittest.TestCase):
    def test_a_passes(self):
        pass

    def test_b_never_ends(self):
        threading.Event().wait()

    def test_c_comes_too_late(self):
        pass
"""

DYING = """
import os
import unittest


class Dying(unittest.TestCase):
    def test_dies(self):
        os._exit(7)
"""

BROKEN = """
import unittest
import no_such_module_anywhere


class Broken(unittest.TestCase):
    def test_never_seen(self):
        pass
"""


def run_fake(tmp_path: Path, source: str, *, timeout_s: float = LONG_S, seed: int = 0) -> ModuleRun:
    """Run the harness on a module called `fake` with this source."""
    tests, scratch = tmp_path / "tree" / "tests", tmp_path / "scratch"
    for folder in (tests, scratch):
        folder.mkdir(parents=True, exist_ok=True)
    # Importing the package's own `__init__` would end the run, as upstream's does.
    (tests / "__init__.py").write_text("raise ImportError('the package was imported')\n")
    (tests / "args_parser.py").write_text(ARGS_PARSER)
    (tests / "test_fake.py").write_text(source)
    launch = Launch([sys.executable], machine.environment(ROOT, scratch), timeout_s, grace_s=LONG_S)
    return run_module(tests, "fake", launch, scratch, seed)


def run_of(passed: int = 0, failed: int = 0, skips: dict[str, str] | None = None) -> ModuleRun:
    """A run made up of so many tests, and of skips with their reasons."""
    outcomes = [Outcome(f"A.test_{n}", PASSED) for n in range(passed)]
    outcomes += [Outcome(f"B.test_{n}", FAILED, "it broke") for n in range(failed)]
    outcomes += [Outcome(test, SKIPPED, reason) for test, reason in (skips or {}).items()]
    return ModuleRun("fake", tuple(outcomes), 1.0)


def by_test(run: ModuleRun) -> dict[str, Outcome]:
    return {outcome.test: outcome for outcome in run.outcomes}


def test_each_outcome_is_told_apart(tmp_path: Path) -> None:
    run = run_fake(tmp_path, MIXED)
    found = by_test(run)
    assert run.trouble == ""
    assert {test: outcome.outcome for test, outcome in found.items()} == {
        "Mixed.test_passes": PASSED,
        "Mixed.test_fails": FAILED,
        "Mixed.test_errs": FAILED,
        "Mixed.test_is_declined": SKIPPED,
        "Mixed.test_fails_in_a_part": FAILED,
        "Mixed.test_draws": SKIPPED,
    }
    assert "one is not two" in found["Mixed.test_fails"].detail
    assert "it broke" in found["Mixed.test_errs"].detail
    assert "part=1" in found["Mixed.test_fails_in_a_part"].detail


@pytest.mark.slow
def test_a_seed_makes_a_test_draw_the_same_again(tmp_path: Path) -> None:
    drawn = [
        by_test(run_fake(tmp_path, MIXED, seed=seed))["Mixed.test_draws"].detail
        for seed in (1, 1, 2)
    ]
    assert drawn[0] == drawn[1] != drawn[2]


@pytest.mark.slow
def test_a_hang_is_reported_with_the_stack_and_costs_the_tests_behind_it(tmp_path: Path) -> None:
    run = run_fake(tmp_path, HANGING, timeout_s=3.0)
    found = by_test(run)
    assert run.trouble == "hung in Hanging.test_b_never_ends"
    assert "in test_b_never_ends" in run.log
    assert found["Hanging.test_a_passes"].outcome == PASSED
    assert found["Hanging.test_b_never_ends"].outcome == FAILED
    assert found["Hanging.test_c_comes_too_late"].outcome == FAILED
    assert "fake: hung in Hanging.test_b_never_ends" in complaints(DROP_IN, [run], whole=False)


def test_a_process_that_dies_is_reported(tmp_path: Path) -> None:
    run = run_fake(tmp_path, DYING)
    assert run.trouble == "ended with status 7 in Dying.test_dies"
    assert by_test(run)["Dying.test_dies"].outcome == FAILED
    assert complaints(DROP_IN, [run], whole=False)


def test_a_module_that_cannot_be_imported_fails_its_tests(tmp_path: Path) -> None:
    run = run_fake(tmp_path, BROKEN)
    assert "no_such_module_anywhere" in run.trouble
    assert by_test(run)["Broken.test_never_seen"].outcome == FAILED


@each_subject
def test_a_good_run_is_good(subject: Subject) -> None:
    skips = {
        f"CMTestCase.test_multicast_{n}": "Multicast is not supported on this device"
        for n in range(TOTAL - subject.floor)
    }
    assert complaints(subject, [run_of(subject.floor, 0, skips)], whole=True) == []


@each_subject
def test_a_failing_test_fails_the_run(subject: Subject) -> None:
    assert complaints(subject, [run_of(TOTAL, 1)], whole=True) == ["1 tests failed; none may"]


@each_subject
def test_too_few_passes_fail_the_run_though_every_skip_is_allowed(subject: Subject) -> None:
    skips = {
        f"A.test_{n}_xrc": "Create XRCD is not supported" for n in range(TOTAL - subject.floor + 1)
    }
    run = run_of(subject.floor - 1, 0, skips)
    assert complaints(subject, [run], whole=True) == [
        f"{subject.floor - 1} tests passed; at least {subject.floor} must"
    ]
    assert complaints(subject, [run], whole=False) == []


@each_subject
def test_tests_that_get_lost_fail_the_run(subject: Subject) -> None:
    found = complaints(subject, [run_of(TOTAL - 1)], whole=True)
    assert found == [f"{TOTAL - 1} tests were found; there are {TOTAL}"]


@pytest.mark.parametrize(
    ("test", "reason"),
    [
        ("MRTest.test_reg_mr", "Reg MR with access (1) is not supported"),
        ("CMTestCase.test_rdmacm_sync_traffic", "SkipTest occurred on passive side"),
        ("AHTest.test_create_ah", "No supported port is up, can't run traffic"),
        ("DmaBufMRTest.test_x", "Reg dma-buf MR is not supported by the RDMA driver"),
        ("Mlx5CryptoAPITest.test_x", "The device does not support wrapped DEK"),
        # An allowed reason, given by a test that has no right to it.
        ("QpExTestCase.test_qp_ex_rc_send", "Extended QP is not supported on this device"),
        ("QPTest.test_create_rc_qp_no_attr", "Create XRCD is not supported"),
        ("AtomicTest.test_xrc", "Create XRCD is not supported, nor is anything else"),
    ],
)
@each_subject
def test_a_skip_for_another_reason_fails_the_run(subject: Subject, test: str, reason: str) -> None:
    (complaint,) = complaints(subject, [run_of(skips={test: reason})], whole=False)
    assert complaint == f"fake: {test} may not be skipped for: {reason}"


@pytest.mark.parametrize(
    ("test", "reason", "name"),
    [
        (
            "Mlx5MkeyTest.test_odp_mkey_list_new_api",
            "ODP is not supported - No ODP caps",
            "on-demand paging",
        ),
        (
            "QPTest.test_create_raw_qp_ex_no_attr",
            "Create Raw Packet QP without extended attrs is not supported",
            "raw packet",
        ),
        ("AtomicTest.test_xrc_atomic_fetch_and_add", "Create XRCD is not supported", "XRC"),
    ],
)
def test_a_skip_that_is_allowed_has_a_name(test: str, reason: str, name: str) -> None:
    allowed = DROP_IN.allowed_skip(test, reason)
    assert allowed is not None
    assert allowed.name == name


@pytest.mark.parametrize(
    ("test", "reason"),
    [
        ("DMTest.test_create_dm", "Device memory is not supported"),
        ("DmaBufMRTest.test_x", "Allocating dmabuf is not supported by /dev/dri/renderD128"),
        ("DmaBufMRTest.test_dmabuf_read", "Device /dev/dri/renderD128 is not present"),
        ("ParentDomainTrafficTest.test_x", "Parent Domain is not supported on this device"),
        ("QpExTestCase.test_qp_ex_rc_flush", "Extended QP is not supported on this device"),
        ("SharedPDTestCase.test_imported_rc_ex_rdma_write", "Importing a device is not supported"),
    ],
)
def test_only_the_c_libraries_may_skip_what_they_lack(test: str, reason: str) -> None:
    assert C_LIBRARIES.allowed_skip(test, reason)
    assert not C_LIBRARIES.allowed_skip("QpExTestCase.test_qp_ex_rc_send", reason)
    assert not DROP_IN.allowed_skip(test, reason)


@pytest.mark.parametrize("failing", [None, *SUBJECTS])
def test_both_subjects_run_and_either_fails_the_program(
    failing: str | None,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    monkeypatch.setattr(sdist, "obtain", lambda _cache: tmp_path)
    monkeypatch.setattr(sdist, "unpack_tests", lambda *_: tmp_path)
    monkeypatch.setattr(
        "tests.conformance.__main__.run_rounds",
        lambda subject, *_: [[run_of(TOTAL, subject.name == failing)]],
    )
    written = tmp_path / "all.json"
    assert main(["--json", str(written)]) == (1 if failing else 0)
    assert list(json.loads(written.read_text())) == list(SUBJECTS)
    last = capsys.readouterr().out.splitlines()[-1]
    assert last.endswith(f"not good enough: {failing}" if failing else "0 failed, 0 skipped")


def test_summary_is_the_last_line_and_the_status_says_it_too(
    capsys: pytest.CaptureFixture[str],
) -> None:
    assert judge(DROP_IN, [[run_of(3)]], whole=False) == 0
    assert (
        capsys.readouterr().out.splitlines()[-1]
        == "conformance of drop-in: 3 passed, 0 failed, 0 skipped"
    )
    assert judge(DROP_IN, [[run_of(3, 1)]], whole=False) == 1
    printed = capsys.readouterr().out
    assert printed.splitlines()[-1] == "conformance of drop-in: 3 passed, 1 failed, 0 skipped"
    assert "FAILED fake: B.test_0" in printed


def test_a_flake_fails_a_soak(capsys: pytest.CaptureFixture[str]) -> None:
    good = run_of(2)
    bad = dataclasses.replace(
        good, outcomes=(good.outcomes[0], Outcome("A.test_1", FAILED, "it broke"))
    )
    assert report.flakes([[good], [good]]) == []
    assert report.flakes([[good], [bad], [good]]) == ["fake: A.test_1: 1 failed, 2 passed"]
    assert judge(DROP_IN, [[good], [bad], [good]], whole=False) == 1
    printed = capsys.readouterr().out
    assert "2 of 3 rounds were good" in printed
    assert printed.splitlines()[-1] == "conformance of drop-in: 1 passed, 1 failed, 0 skipped"


def test_a_test_on_two_devices_passes_on_either_and_fails_on_none() -> None:
    def run(*outcomes: str, trouble: str = "") -> ModuleRun:
        return ModuleRun("fake", tuple(map(Outcome, "abcd", outcomes)), 1.0, trouble)

    first = run(PASSED, SKIPPED, FAILED, SKIPPED)
    joined = on_any_device([first, run(SKIPPED, PASSED, PASSED, SKIPPED, trouble="hung")])
    found = {each.test: each.outcome for each in joined.outcomes}
    assert found == {"a": PASSED, "b": PASSED, "c": FAILED, "d": SKIPPED}
    assert joined.trouble == "hung"


def test_the_details_of_encryption_have_both_ciphertexts(tmp_path: Path) -> None:
    (details,) = json.loads(crypto_details.write(tmp_path).read_text())
    assert [len(details[f"encrypted_data_for_{n}_c"]) for n in (512, 1024)] == [64, 128]


def test_tests_are_listed_without_importing_them(tmp_path: Path) -> None:
    (tmp_path / "test_broken.py").write_text(BROKEN)
    assert listed_tests(tmp_path, "broken") == ("Broken.test_never_seen",)


def archive(path: Path, names: Sequence[str]) -> None:
    """Make a tar archive with files of these names, and a link."""
    with tarfile.open(path, "w:gz") as archived:
        for name in names:
            member = tarfile.TarInfo(name)
            member.size = 1
            archived.addfile(member, io.BytesIO(b"x"))
        link = tarfile.TarInfo("pkg/tests/link.py")
        link.type, link.linkname = tarfile.SYMTYPE, "/etc/passwd"
        archived.addfile(link)


def test_a_wrong_checksum_is_refused_and_not_kept(tmp_path: Path) -> None:
    def fetch(folder: Path) -> None:
        (folder / sdist.FILE_NAME).write_bytes(b"something else")

    with pytest.raises(sdist.SdistError, match="refused"):
        sdist.obtain(tmp_path, fetch)
    assert list(tmp_path.iterdir()) == []


def test_a_checked_archive_is_fetched_once_and_a_spoilt_one_again(tmp_path: Path) -> None:
    fetched = []

    def fetch(folder: Path) -> None:
        fetched.append(folder)
        (folder / sdist.FILE_NAME).write_bytes(b"right")

    digest = hashlib.sha256(b"right").hexdigest()
    for _ in range(2):
        kept = sdist.obtain(tmp_path, fetch, digest)
    assert len(fetched) == 1
    kept.write_bytes(b"spoilt")
    assert sdist.obtain(tmp_path, fetch, digest).read_bytes() == b"right"
    assert len(fetched) == 2


def test_nothing_is_unpacked_but_the_regular_files_of_the_tests(tmp_path: Path) -> None:
    packed = tmp_path / "a.tar.gz"
    names = ["pkg/tests/a.py", "pkg/tests/sub/b.py", "pkg/setup.py", "pkg/tests/../../evil.py"]
    archive(packed, [*names, "/pkg/tests/c.py"])
    unpacked = sdist.unpack_tests(packed, tmp_path / "out", PurePosixPath("pkg/tests"))
    assert unpacked == tmp_path / "out" / "tests"
    found = {path.relative_to(tmp_path).as_posix() for path in tmp_path.rglob("*.py")}
    assert found == {"out/tests/a.py", "out/tests/sub/b.py"}


def test_an_archive_without_the_tests_is_refused(tmp_path: Path) -> None:
    packed = tmp_path / "a.tar.gz"
    archive(packed, ["pkg/setup.py"])
    with pytest.raises(sdist.SdistError, match="no files"):
        sdist.unpack_tests(packed, tmp_path / "out", PurePosixPath("other/tests"))


def ask(programs: Path, *command: str) -> str:
    environment = machine.environment(ROOT, programs, programs)
    done = subprocess.run(
        # Found on the PATH of the child, as the tests find it.
        ["/usr/bin/env", *command],
        env=environment,
        capture_output=True,
        text=True,
        check=True,
    )
    return done.stdout


def test_the_machine_describes_each_device(tmp_path: Path) -> None:
    devices = [machine.Device("emu0", "127.0.0.1"), machine.Device("emu1", "127.0.0.2")]
    programs = machine.make_programs(tmp_path, devices)
    links = json.loads(ask(programs, "rdma", "link", "show", "-j"))
    assert [(link["ifname"], link["port"]) for link in links] == [("emu0", 1), ("emu1", 1)]
    shown = [json.loads(ask(programs, "ip", "-j", "addr", "show", d["netdev"])) for d in links]
    assert [one["addr_info"][0]["local"] for (one,) in shown] == ["127.0.0.1", "127.0.0.2"]
    assert ask(programs, "cat", f"{machine.SYSFS}/emu0/ports/1/pkeys/0") == "0xffff\n"


def test_under_kvlane_run_only_ip_is_replaced_and_it_names_loopback(tmp_path: Path) -> None:
    programs = machine.make_ip(tmp_path, [machine.Device("kvlane0", "192.0.2.7")])
    assert [program.name for program in programs.iterdir()] == ["ip"]
    (shown,) = json.loads(ask(programs, "ip", "-j", "addr", "show", "any0"))
    assert shown["addr_info"][0]["local"] == "127.0.0.1"


def test_other_questions_go_to_the_real_programs(tmp_path: Path) -> None:
    programs = machine.make_programs(tmp_path, [machine.Device("emu0", "127.0.0.1")])
    note = tmp_path / "a note"
    note.write_text("of mine\n")
    assert ask(programs, "cat", str(note)) == "of mine\n"


@each_subject
def test_modules_and_reasons_are_named_once(subject: Subject) -> None:
    assert len(set(MODULES)) == len(MODULES)
    names = [allowed.name for allowed in subject.skips]
    assert len(set(names)) == len(names)


def test_a_module_that_there_is_not_is_refused() -> None:
    assert options(["--module", "cq", "--module", "mr"]).module == ["cq", "mr"]
    with pytest.raises(SystemExit):
        options(["--module", "cp"])


def test_tables_are_put_between_the_marks(tmp_path: Path) -> None:
    document = tmp_path / "a.md"
    begin, end = report.marks(DROP_IN)
    other = "\nother\n".join(report.marks(C_LIBRARIES))
    document.write_text(f"before\n{begin}\nold\n{end}\n{other}\n")
    run = run_of(2, 0, {"A.test_xrc": "Create XRCD is not supported"})
    report.write_document(document, DROP_IN, [run])
    text = document.read_text()
    assert text.startswith(f"before\n{begin}\n")
    assert text.endswith(f"{end}\n{other}\n")
    assert "old" not in text
    assert "2 passed, 0 failed, 1 skipped" in text
    assert "| XRC | 1 |" in text
    document.write_text("no marks\n")
    with pytest.raises(ValueError, match="no lines"):
        report.write_document(document, DROP_IN, [run])


@each_subject
def test_the_document_has_a_good_result_of_the_whole_suite(subject: Subject) -> None:
    text = DOCUMENT.read_text()
    begin, end = report.marks(subject)
    assert re.search(
        rf"^\| `{subject.name}` .* at least {subject.floor} of the {TOTAL} ", text, re.M
    )
    block = text[text.index(begin) : text.index(end)]
    found = re.search(rf"{subject.name}: (\d+) passed, (\d+) failed, (\d+) skipped", block)
    assert found is not None
    passed, failed, skipped = map(int, found.groups())
    assert sum(map(int, re.findall(r"^\| [^|]+ \| (\d+) \|", block, re.M))) == skipped
    assert passed >= subject.floor
    assert passed + skipped >= TOTAL
    assert failed == 0
