"""The records and constants of the policy ``reuse``.

A *block* record stands for a key that is resident, awaited, or remembered. A *row* groups blocks of
one request that will probably be reused together. Times are milliseconds of the policy's clock.
"""

from __future__ import annotations

import math
from typing import Any

import numpy as np

from dpu_agent.cache.records import record_type
from kvlane.kernels.jit import as_int, kernel
from kvlane.kernels.native.rawmem import array_accessor, record_accessor

NONE = -1
DEPARTED = -2
"""The ``parent`` of a leaving block. Such a block counts neither as a child nor as a row's top."""

BODY, TAIL, SHARED = 0, 1, 2
"""Kinds of rows: a request's own blocks, its last block, and blocks that other requests had too."""

STRATA = 8
"""Classes of rows, each with its own hazard by age. 0: bodies of new conversations; 1 to 4: bodies
of continued ones, by pace; 5: tails; 6 and 7: rows shared a few times and often."""
TAIL_STRATUM = 5
GROUPS = 4
"""Bodies, tails and both kinds of shared rows: each with its own effects of features."""
BODY_GROUP = 0
FEATURES = 4
TURN_FEATURE, PAUSE_FEATURE = 0, 1
"""The first two features of a body. The others are the chain's length and its new blocks."""
VALUES = 16
"""A feature is a number below this."""

BINS = 40
"""Age bins, each 1.5 times as wide as the one before, from a millisecond to two hours."""
BIN_RATIO = 1.5
EDGES_MS = np.concatenate(([0.0], BIN_RATIO ** np.arange(BINS)))
"""Bin j is from ``EDGES_MS[j]`` to the next; the last also takes what is older."""
_OCTAVES = math.frexp(float(EDGES_MS[-1]))[1]
_BIN_AT_OCTAVE = np.searchsorted(EDGES_MS, 0.5 * 2.0 ** np.arange(_OCTAVES + 1), "right") - 1
"""The bin of the least age with each binary exponent."""
_NEXT_MS = np.append(EDGES_MS[1:BINS], [math.inf] * 3)
"""Where each bin ends."""

LEVELS = 28
LEVEL_STEP = 0.25
MIDDLE_LEVEL = 16
"""Levels of a row's hazard relative to its stratum's: steps of the logarithm, from -4 to 2.75."""
LISTS = STRATA * LEVELS * BINS
"""Lists of candidates, one for each index that a row can have."""

MAX_CHAIN = 8192
"""The most blocks of a request that form a chain. Later blocks count as single requests."""
MAX_AWAITED = 2 * MAX_CHAIN
"""The most keys that were requested and are still expected to be stored."""
MIN_GHOSTS = 16_384

REUSE = record_type(
    i8="blocks block_count block_links buckets bucket_count rows row_count candidate_links "
    "age_links block_in chain single ranked history hazards effects indices slots capacity "
    "resident awaited chain_count cursor latest before request missed hand used_rows most_rows",
    f8="clock_ms",
)
"""The policy's state: addresses and lengths of its arrays, then gauges. ``capacity`` is the planned
number of blocks. ``block_in`` maps a slot to its block, ``chain`` holds the current request's
blocks, ``single`` the key of a one-block request, and ``hand`` the cursor of ``_any_unpinned``.
Ghosts are forgotten from ``most_rows`` on, so that a store of large blocks touches few records."""

_BLOCK_FIELDS: Any = record_type(
    i8="key parent_key asked",
    i4="slot row source tip_of anchor_of parent children above below",
    i1="awaited refused unread has_parent",
).fields
BLOCK = np.dtype(_BLOCK_FIELDS | {"position": _BLOCK_FIELDS["source"]})
"""``asked`` is the last request with this block. ``tip_of`` and ``anchor_of`` are the rows that the
key leads to. ``parent`` is the block before it in its chain, ``children`` the resident ones after
it. ``above`` and ``below`` are its neighbours in its row, towards the chain's end and start. Its
``position`` in the chain overlays ``source``, which a request needs only until it has its rows."""

ROW = record_type(
    f8="time_ms pace_ms",
    i8="request logged",
    i4="top blocks kind stratum level bin turn start end tip anchor",
    i1="is_candidate is_live is_free unused",
)
"""``top`` is the resident block nearest to the chain's end, the first to go. ``start`` and ``end``
are positions in the chain. ``tip`` is the last block: a request with it continues the row.
``anchor`` is one half-way: a request with it but without the tip leaves the row at a branch. A row
is live until it is continued; ``pace_ms`` is how long the pauses before were, in the mean."""

AWAITED, IDLE = 0, 1
"""Lists of blocks."""
GHOSTS, UNUSED = BINS, BINS + 1
"""The lists of rows that follow the lists of the age bins."""
AGE_LISTS = BINS + 2

state_at = record_accessor(REUSE)
block_at = record_accessor(BLOCK)
row_at = record_accessor(ROW)
small_at = array_accessor(np.dtype(np.int32))
reals_at = array_accessor(np.dtype(np.float64))


@kernel
def bin_of(age_ms: float) -> int:
    if age_ms < 1.0:
        return 0
    # An octave has at most two edges. This avoids a logarithm and a mispredicted branch.
    found = as_int(_BIN_AT_OCTAVE[min(math.frexp(age_ms)[1], _OCTAVES)])
    return int(found + (age_ms >= _NEXT_MS[found]) + (age_ms >= _NEXT_MS[found + 1]))
