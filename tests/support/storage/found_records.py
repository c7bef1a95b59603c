"""Records as a start finds them."""

from dataclasses import astuple

import numpy as np

from dpu_agent.segments.entry_list import DESCRIBING, HELD_ENTRY
from dpu_agent.segments.reads.cursor import LiveRecords
from dpu_agent.tiers.ssd.found_blocks import FoundBlocks


def found_of(kept):
    """They were written in the order of their locations."""
    fields = HELD_ENTRY[["key", "sequence", *DESCRIBING]]
    entries = np.array([astuple(each) for each in kept], fields)
    return FoundBlocks([LiveRecords(entries["sequence"].astype(np.int64), entries)], len(entries))
