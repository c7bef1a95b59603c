"""Deficit round robin over a tree: the lane, its classes, their tenants, and their sessions.

A chunk is charged after it is formed, so a deficit may be negative; later rounds pay it off.
"""

from __future__ import annotations

from dpu_agent.data.fairness.share_state import Turn, turn_at
from kvlane.kernels.jit import CHECKS, check, kernel
from kvlane.kernels.native.records import Address


@kernel
def _has_ready_child(turns: Address[Turn], node: Turn) -> bool:
    is_ready = 0
    for index in range(node.first, node.first + node.children):
        is_ready |= turn_at(turns, index).is_ready
    return is_ready != 0


@kernel
def _next_child(turns: Address[Turn], node: Turn) -> Turn:
    check(0 <= node.cursor < node.children)
    if CHECKS:
        check(_has_ready_child(turns, node))  # else the loop would not end
    child = turn_at(turns, node.first + node.cursor)
    while not (child.is_ready and child.deficit > 0):
        node.cursor = (node.cursor + 1) % node.children
        child = turn_at(turns, node.first + node.cursor)
        check(child.quantum > 0)
        child.deficit = min(child.deficit, 0) + child.quantum
    return child


@kernel
def next_turn(turns: Address[Turn]) -> tuple[Turn, Turn, Turn]:
    """Return the class, tenant and session whose turn it is. Some class must be ready."""
    service = _next_child(turns, turn_at(turns, 0))
    tenant = _next_child(turns, service)
    return service, tenant, _next_child(turns, tenant)
