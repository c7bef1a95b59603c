"""Says whether a run is good enough: what may be skipped, and how much must pass."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass

from tests.conformance.runner import FAILED, PASSED, SKIPPED, ModuleRun
from tests.conformance.subjects import Subject
from tests.conformance.suite import TOTAL


@dataclass(frozen=True)
class Count:
    """Numbers of tests."""

    passed: int
    failed: int
    skipped: int

    @property
    def total(self) -> int:
        """All tests."""
        return self.passed + self.failed + self.skipped


def count(runs: Sequence[ModuleRun]) -> Count:
    """The tests of all modules by outcome."""
    passed, failed, skipped = (
        sum(len(run.of(outcome)) for run in runs) for outcome in (PASSED, FAILED, SKIPPED)
    )
    return Count(passed, failed, skipped)


def complaints(subject: Subject, runs: Sequence[ModuleRun], *, whole: bool) -> list[str]:
    """Why a run is not good enough; empty when it is.

    The floor and the total hold for the ``whole`` suite only, not for a few of its modules.
    """
    counted = count(runs)
    found = [f"{run.module}: {run.trouble.splitlines()[0]}" for run in runs if run.trouble]
    if counted.failed:
        found.append(f"{counted.failed} tests failed; none may")
    for run in runs:
        for skip in run.of(SKIPPED):
            if subject.allowed_skip(skip.test, skip.detail) is None:
                found.append(f"{run.module}: {skip.test} may not be skipped for: {skip.detail}")
    if whole and counted.passed < subject.floor:
        found.append(f"{counted.passed} tests passed; at least {subject.floor} must")
    if whole and counted.total < TOTAL:
        found.append(f"{counted.total} tests were found; there are {TOTAL}")
    return found
