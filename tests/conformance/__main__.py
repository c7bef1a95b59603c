"""`python -m tests.conformance`: rdma-core's own tests against the drop-in and the C libraries."""

from __future__ import annotations

import argparse
import json
import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from functools import cache
from pathlib import Path

from tests.conformance import crypto_details, machine, report, runner, sdist, verdict
from tests.conformance.subjects import SUBJECTS, Subject
from tests.conformance.suite import CARD_OPTIONS, MODULES, TOTAL, listed_tests
from tests.support.rdma.pyverbs_build import PyverbsBuildError

ROOT = Path(__file__).resolve().parents[2]
DOCUMENT = ROOT / "docs/internals/interop.md"
MODULE_TIMEOUT_S = 180.0
WARM_UP_MODULE = "qpex"
"""Run first and not judged: its traffic makes all kernels compile, which takes longer than some
tests wait."""

GOOD, BAD, NO_RESULT = 0, 1, 2


def options(arguments: Sequence[str] | None) -> argparse.Namespace:
    """The parsed command line."""
    parser = argparse.ArgumentParser(prog="python -m tests.conformance", description=__doc__)
    parser.add_argument(
        "--subject", action="append", choices=SUBJECTS, help="only this subject; may be repeated"
    )
    parser.add_argument(
        "--module",
        action="append",
        choices=MODULES,
        metavar="NAME",
        help="only this module; may be repeated",
    )
    parser.add_argument("--list", action="store_true", help="name the tests and run none")
    parser.add_argument("--repeat", type=int, default=1, metavar="N", help="rounds of a soak")
    parser.add_argument(
        "--seed",
        type=int,
        default=0,
        metavar="N",
        help="of what the tests draw at random; each round adds 1",
    )
    parser.add_argument(
        "--timeout",
        type=float,
        default=MODULE_TIMEOUT_S,
        metavar="SECONDS",
        help="for one module (default: %(default)s)",
    )
    parser.add_argument("--json", type=Path, metavar="FILE", help="write everything there")
    parser.add_argument(
        "--write-docs", action="store_true", help="update docs/internals/interop.md"
    )
    parser.add_argument(
        "--device-option",
        action="append",
        default=[],
        metavar="OPTION",
        help="an option of emulator.pyverbs and of kvlane run; may be repeated",
    )
    return parser.parse_args(arguments)


def run_rounds(
    subject: Subject, tests: Path, scratch: Path, opts: argparse.Namespace
) -> Iterator[list[runner.ModuleRun]]:
    """The modules that were asked for, as many times as were asked for."""

    @cache
    def launch_with(*device_options: str) -> runner.Launch:
        launcher = subject.launcher([*opts.device_option, *device_options])
        devices = machine.probe(launcher, machine.environment(ROOT, scratch))
        folder = Path(tempfile.mkdtemp(dir=scratch))
        variables = machine.environment(ROOT, scratch, subject.programs(folder, devices))
        variables[crypto_details.VARIABLE] = str(crypto_details.write(folder))
        return runner.Launch(launcher, variables, opts.timeout)

    def run_module(module: str, seed: int) -> runner.ModuleRun:
        launches = (launch_with(*each) for each in CARD_OPTIONS.get(module, [()]))
        return runner.on_any_device(
            [runner.run_module(tests, module, launch, scratch, seed) for launch in launches]
        )

    run_module(WARM_UP_MODULE, opts.seed)
    for number in range(opts.repeat):
        yield [run_module(module, opts.seed + number) for module in opts.module or MODULES]


def judge(subject: Subject, rounds: Sequence[Sequence[runner.ModuleRun]], *, whole: bool) -> int:
    """Print everything about the rounds; the exit status."""
    runs = rounds[0] if len(rounds) == 1 else report.merged(rounds)
    wrong = [text for one in rounds for text in verdict.complaints(subject, one, whole=whole)]
    wrong = list(dict.fromkeys(wrong))
    wrong += [f"not the same in every round: {flake}" for flake in report.flakes(rounds)]
    for part in (report.table(runs), report.skips(subject, runs), report.failures(runs)):
        print(*part, "", sep="\n")
    print(f"floor: {subject.floor} of {TOTAL}" + ("" if whole else ", not checked on a part"))
    for text in wrong:
        print(f"not good enough: {text}")
    if len(rounds) > 1:
        clean = sum(not verdict.complaints(subject, one, whole=whole) for one in rounds)
        print(f"{clean} of {len(rounds)} rounds were good; below, a test has its worst outcome")
    print(report.summary(subject, runs))
    return BAD if wrong else GOOD


def examine(
    subject: Subject, tests: Path, scratch: Path, opts: argparse.Namespace
) -> tuple[int, list[list[runner.ModuleRun]]]:
    """Run and judge one subject, and write its tables; the exit status and the rounds."""
    print(f"== {subject.name}", flush=True)
    whole = opts.module is None
    rounds = []
    for runs in run_rounds(subject, tests, scratch, opts):
        rounds.append(runs)
        if opts.repeat > 1:
            summary = report.summary(subject, runs)
            print(f"round {len(rounds)} of {opts.repeat}: {summary}", flush=True)
    status = judge(subject, rounds, whole=whole)
    if opts.write_docs and (status != GOOD or not whole):
        print(
            f"{DOCUMENT.name} keeps its tables of {subject.name}: "
            "this is no good result of the whole suite",
            file=sys.stderr,
        )
    elif opts.write_docs:
        report.write_document(DOCUMENT, subject, rounds[-1])
    return status, rounds


def run(opts: argparse.Namespace) -> int:
    """Fetch, unpack, and examine each subject; the exit status."""
    archive = sdist.obtain(sdist.cache_folder())
    results, bad = {}, []
    with tempfile.TemporaryDirectory(prefix="kvlane-conformance-") as folder:
        scratch = Path(folder)
        tests = sdist.unpack_tests(archive, scratch)
        if opts.list:
            names = [f"{m}: {t}" for m in opts.module or MODULES for t in listed_tests(tests, m)]
            print("\n".join(names))
            return GOOD if len(names) >= TOTAL or opts.module else BAD
        for name in opts.subject or SUBJECTS:
            status, rounds = examine(SUBJECTS[name], tests, scratch, opts)
            results[name] = report.as_json(rounds)
            if opts.json:
                opts.json.write_text(json.dumps(results, indent=1), encoding="utf-8")
            if status != GOOD:
                bad.append(name)
    if bad:
        print(f"conformance: not good enough: {', '.join(bad)}")
    return BAD if bad else GOOD


def main(arguments: Sequence[str] | None = None) -> int:
    """The program; 0 good, 1 not good enough, 2 no result."""
    try:
        return run(options(arguments))
    except (
        sdist.SdistError,
        PyverbsBuildError,
        machine.ProbeError,
        subprocess.TimeoutExpired,
    ) as error:
        print(f"conformance: no result: {error}", file=sys.stderr)
        return NO_RESULT


if __name__ == "__main__":
    sys.exit(main())
