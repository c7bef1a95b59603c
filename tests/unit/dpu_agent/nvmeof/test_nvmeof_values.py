"""An overwrite of an NVMe value is atomic, and keys are as stored blocks need them."""

import itertools

import numpy as np
import pytest

from dpu_agent.nvmeof.values.keys import KeyMap, name_of
from dpu_agent.nvmeof.wire import Kv
from kvlane_tools.nvme_host.host import kv_command
from tests.support.nvmeof import nvme_rig as rig


def started(blocks):
    return rig.connected(rig.subsystem_of(blocks, has_files=True))[1]


@pytest.mark.hard
@pytest.mark.slow
@pytest.mark.parametrize("history", list(itertools.product((b"", b"bytes"), repeat=3)))
def test_a_crash_at_any_capsule_leaves_the_old_or_the_new_value_and_nothing_behind_it(history):
    *earlier, new = [value and value + b"%d" % number for number, value in enumerate(history)]
    seen = set()
    for capsules in range(6):
        io = started(blocks := rig.Blocks())
        for value in earlier:
            assert io.run(kv_command(Kv.STORE, b"k", len(value)), value)[0] == 0
        blocks.capsules_left = capsules
        is_answered = io.feed(rig.capsule(kv_command(Kv.STORE, b"k", len(new)), new))
        blocks.capsules_left = 100
        seen.add(found := started(blocks).retrieve(b"k"))
        assert found == new or (found == earlier[-1] and not is_answered)
        assert len(blocks.blocks) == 1, "an eviction would uncover the other value"
    assert seen == {earlier[-1], new}


def test_the_keys_of_blocks_never_change():
    assert [key.hex() for key in KeyMap("team/kv").places_of(b"key")] == [
        "cb11988acf54e95a35fdcebb16a77f3093eeb5c51915d14edffc0868d487b2fd",
        "cb11988acf54e95a35fdcebb16a77f3093eeb5c51915d14e2c3cb1d3f7d69354",
        "cb11988acf54e95a35fdcebb16a77f3093eeb5c51915d14eb666502199bc4115",
    ]


def test_keys_of_other_lengths_and_namespaces_have_other_blocks():
    keys = [bytes(length) for length in range(1, 17)]
    blocks = {
        name: [block for key in keys for block in KeyMap(name).places_of(key)]
        for name in ("team", "team/a", "team/b")
    }
    everything = list(itertools.chain(*blocks.values()))
    assert len(set(everything)) == len(everything)
    table = np.frombuffer(b"".join(everything), np.uint8).reshape(-1, 32)
    assert set(KeyMap("team/a").names_in(table).tolist()) == set(map(name_of, keys))
    assert not len(KeyMap("team/c").names_in(table))
