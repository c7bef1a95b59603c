"""Counts the blocks that a request lacks, once for each admission.

Lookups cannot count them. They are repeated while a request waits, stop at the first miss, and
cover blocks that another request brings into vLLM's cache meanwhile. So each worker reports the
lacked blocks, in the session in which it retrieves.
"""

from __future__ import annotations

from host_driver.integrations.vllm.protocol.figures import Figures
from host_driver.integrations.vllm.protocol.groups import STATE, Ends
from host_driver.integrations.vllm.protocol.plan import Lack
from host_driver.integrations.vllm.scheduler.tracked import Tracked


def count_lacks(tracked: Tracked, loaded_tokens: int, figures: Figures) -> list[Lack]:
    """Count a request that vLLM has admitted, and return the reports for the workers."""
    lookup, local = tracked.lookup, tracked.local
    if lookup is None or lookup.is_counted or lookup.most_tokens <= local:
        return []
    lookup.is_counted = True
    most, step = lookup.most_tokens, tracked.groups.hit_tokens
    found = max(tracked.hit.tokens if tracked.hit else 0, local)
    figures.add(
        asked_blocks=most // step - local // step, found_blocks=found // step - local // step
    )
    lacks = []
    for at, group in enumerate(tracked.groups.each):
        ends = [local + loaded_tokens] if loaded_tokens else []
        if group.kind != STATE or not ends:  # a request begins from one state
            ends.append(most)
        names: list[bytes] = []
        first = local // group.block_tokens
        for end in ends:
            stop = end // group.block_tokens
            names += tracked.names(at, range(max(group.needed(end).start, first), stop))
            first = stop
        if (local + loaded_tokens) % step:
            names += tracked.names(at, Ends([local + loaded_tokens]))
        if names:
            lacks.append(Lack(at, names))
    return lacks
