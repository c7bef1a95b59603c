"""A sampled test keeps evenly spread cases, and its others get the marker long."""

from types import SimpleNamespace

import pytest

from tests.support.sampled_cases import mark_long_cases


def cases(name, count, marker):
    found = [SimpleNamespace(path="file", originalname=name, added=[]) for _ in range(count)]
    for each in found:
        each.get_closest_marker, each.add_marker = lambda _: marker, each.added.append
    return found


@pytest.mark.parametrize(("count", "kept"), [(6, [0, 3]), (2, [0, 1]), (1, [0])])
def test_only_cases_outside_of_the_sample_become_long(count, kept):
    sampled, plain = cases("a", count, pytest.mark.sampled(2)), cases("b", 3, None)
    mark_long_cases([*plain, *sampled])
    assert [at for at, each in enumerate(sampled) if not each.added] == kept
    assert not any(each.added for each in plain)
