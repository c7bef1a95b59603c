"""Legal transitions of a queue pair's state (IBTA 1.7 section 10.3.1, figure 124)."""

from __future__ import annotations

from kvlane.errors import VerbsError
from kvlane.transport.verbs.enums import QpState

TRANSITIONS: dict[QpState, frozenset[QpState]] = {
    QpState.RESET: frozenset({QpState.INIT}),
    QpState.INIT: frozenset({QpState.INIT, QpState.RTR}),
    QpState.RTR: frozenset({QpState.RTS}),
    QpState.RTS: frozenset({QpState.RTS, QpState.SQD}),
    QpState.SQD: frozenset({QpState.SQD, QpState.RTS}),
    QpState.SQE: frozenset({QpState.RTS}),
    QpState.ERR: frozenset(),
}
"""The states that a modify can reach from each state, in addition to RESET and ERR."""

BY_FAULT: dict[QpState, frozenset[QpState]] = {
    QpState.RESET: frozenset(),
    QpState.INIT: frozenset({QpState.ERR}),
    QpState.RTR: frozenset({QpState.ERR}),
    QpState.RTS: frozenset({QpState.SQE, QpState.ERR}),
    QpState.SQD: frozenset({QpState.SQE, QpState.ERR}),
    QpState.SQE: frozenset({QpState.ERR}),
    QpState.ERR: frozenset(),
}
"""The states that a fault can cause. SQE follows a send fault on UC or UD; INIT fails only when a
shared completion queue overruns."""


def require_transition(current: QpState, wanted: QpState) -> None:
    """Raise ``VerbsError`` unless a modify may lead from ``current`` to ``wanted``."""
    if wanted in (QpState.RESET, QpState.ERR) or wanted in TRANSITIONS[current]:
        return
    legal = sorted(state.name for state in TRANSITIONS[current] | {QpState.RESET, QpState.ERR})
    raise VerbsError(
        f"a queue pair cannot go from {current.name} to {wanted.name}; "
        f"from {current.name} it can go to {', '.join(legal)}"
    )
