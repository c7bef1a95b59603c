"""The marker ``sampled(n)``: CI runs n evenly spread cases of a test, and the others are long."""

from collections import defaultdict

import pytest


def mark_long_cases(items):
    cases = defaultdict(list)
    for item in items:
        if (marker := item.get_closest_marker("sampled")) is not None:
            cases[item.path, item.originalname, marker.args[0]].append(item)
    for (*_, count), own in cases.items():
        sample = {number * len(own) // count for number in range(count)}
        for at in set(range(len(own))) - sample:
            own[at].add_marker(pytest.mark.long)
