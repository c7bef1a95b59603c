"""The checker of histories accepts what an order explains, and nothing else."""

import pytest

from tests.support.cluster.commit_histories import OK, REFUSED, UNKNOWN, Commit, faults_of

FIRST = Commit(0, 1, (), 1, OK)


@pytest.mark.parametrize(
    ("others", "final", "complaint"),
    [
        ([Commit(2, 3, (1,), 2, OK), Commit(2, 4, (1,), 3, REFUSED)], [1, 2], ""),
        ([Commit(2, 3, (1,), 2, UNKNOWN), Commit(4, 5, (1,), 3, OK)], [1, 3], ""),
        ([Commit(2, 3, (1,), 2, UNKNOWN), Commit(4, 5, (1, 2), 3, OK)], [1, 2, 3], ""),
        ([Commit(2, 3, (1,), 2, OK), Commit(2, 3, (1,), 3, OK)], [1, 3], "forked"),
        ([Commit(2, 3, (1,), 2, OK)], [1], "lost"),
        ([Commit(2, 3, (1,), 2, REFUSED)], [1, 2], "no commit has put it"),
        ([Commit(5, 6, (1,), 2, UNKNOWN), Commit(2, 3, (1, 2), 3, OK)], [1, 2, 3], "behind"),
    ],
)
def test_a_history_is_judged(others, final, complaint):
    found = " ".join(faults_of([FIRST, *others], final))
    assert complaint in found if complaint else not found
