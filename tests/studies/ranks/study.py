"""The study ``ranks``: a rank's ceilings in the cases that ``ceiling`` leaves out, and its targets.

Each round starts new processes, since their places in memory decide much of a rate. A row that ends
in ``here`` is a rate on this machine's cores. The targets are for a memcpy of 11 GB/s.
"""

from __future__ import annotations

import json
from functools import partial

from kvlane_tools.bench.ceiling.study import metered_environment, output_of
from kvlane_tools.bench.report import Goal, Report, summarise
from kvlane_tools.bench.rounds import Progress, alternate, rate_gbps
from kvlane_tools.bench.workload import MIB, Memcpy
from tests.studies.ranks import cases

NAME = "ranks"
_MEMCPY = "memcpy in one thread"
_GB_PER_S = {"shm-load": 50, "shm-save": 50, "tcp-load": 25, "tcp-save": 25, "shm-load-here": 12}
_GB_PER_S |= {"rdma-load": 50, "rdma-save": 50}
_GOALS = {row: Goal(round(gb_per_s / 11, 2)) for row, gb_per_s in _GB_PER_S.items()}
_GOALS |= dict.fromkeys(["shm-beside-computing", "shm-beside-sleeping"], Goal(0.9))
_REFERENCES = {"computing": "nothing", "sleeping": "nothing", "slowest": "fastest"}
"""The last word of some rows, and that of the row with which each is compared."""


def measure_case(case: str) -> cases.Rows:
    """Measure one case in new processes."""
    rows: cases.Rows = json.loads(output_of(cases.__name__, [case], metered_environment()))
    return rows


def _measure(case: str, memcpy: Memcpy) -> cases.Rows:
    return measure_case(case) | {_MEMCPY: rate_gbps(partial(memcpy.copy, 4))}


def run(rounds: int, progress: Progress) -> Report:
    """Measure all cases in turn."""
    report, memcpy = Report(), Memcpy(256 * MIB, sources=1, targets=1)
    sides = {case: partial(_measure, case, memcpy) for case in cases.CASES}
    for measured in alternate(rounds, sides, progress, report, warm_up=False).values():
        values = {row: [each[row] for each in measured] for row in measured[0]}
        for row in (each for each in values if each != _MEMCPY):
            case, _, kind = row.rpartition("-")
            if kind not in _REFERENCES.values():
                reference = f"{case}-{_REFERENCES[kind]}" if kind in _REFERENCES else _MEMCPY
                compared = values[row], reference, values[reference], _GOALS.get(row)
                report.results.append(summarise(f"rank-{row}", "GB/s", *compared))
    return report
