"""The table of chain notes, against a dictionary."""

import random

import pytest

from dpu_agent.cache._note_kernels import ABSENT, new_notes, set_value, value_of


@pytest.mark.parametrize("buckets", [1, 3, 1 << 31])
def test_the_table_keeps_its_newest_notes_and_gives_no_outdated_value(buckets):
    rng = random.Random(buckets)
    notes = new_notes(4)
    names = [rng.randrange(buckets) << 31 | 4 * number for number in range(100)]
    written = rng.choices(names, k=600)
    values = {}
    for value, name in enumerate(written):
        set_value(notes.address, name, value)
        values[name] = value
        for recent in written[: value + 1][-16:]:
            assert value_of(notes.address, recent) == values[recent]
        other = rng.choice(names)
        assert value_of(notes.address, other) in (ABSENT, values.get(other))
