"""A split that walks only the window agrees with one of the whole conversation."""

import random
from contextlib import closing

import pytest

from dpu_agent.conversations.catalogue import Catalogue
from dpu_agent.conversations.tree import StoredBlock, Tree
from dpu_agent.conversations.windows import Windows, split_by_window
from kvlane.control.v1.conversations_pb2 import ConversationRecord


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(5))
def test_a_commit_names_the_same_ends_and_all_that_has_left_the_window(seed):
    rng, record, told, lengths = random.Random(seed), ConversationRecord(), set(), []
    facts, tip, base = record.facts, -1, b""
    facts.terms.window_tokens, facts.terms.sink_tokens = 16, 6
    with closing(Catalogue(())) as catalogue:
        windows = Windows(tree := Tree(catalogue))
        for _ in range(200):
            if rng.random() < 0.05:
                facts.terms.window_tokens, facts.terms.sink_tokens = rng.choices([4, 16, 30], k=2)
            tokens = tree.measure(tip)[1]
            tip = tree.cut(tip, max(tokens - rng.choices([0, 3, 40], [20, 5, 1])[0], 0))
            kept = start = tree.measure(tip)[1]
            with catalogue.transaction():
                for size in rng.choices([1, 4], k=rng.randint(1, 4)):
                    key = rng.randbytes(32)
                    tip = tree.extend(-1, tip, [StoredBlock(key, 1, key, start, size, 1, b"")])
                    start += size
            record.tips.append(tip)
            facts.versions.add(stamp=rng.randbytes(8), tokens=start)
            ends, newly = windows.split(record, base, kept)
            right_ends, middle = split_by_window(tree.path(tip), facts.terms)
            told = told.union(newly).difference(ends)
            assert ends == right_ends
            assert set(newly) <= set(middle) <= told
            base = facts.versions[-1].stamp
            lengths.append(len(newly))
    assert sorted(lengths)[len(lengths) // 2] <= 4 < len(middle)
