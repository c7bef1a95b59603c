"""Histories of commits to one conversation, and the check that they are linearizable.

A commit appends a unique mark to the content that its writer has read, and succeeds only if that
is still the content. So the acknowledged commits must form one chain, in the order of real time.
"""

import itertools
import time
from dataclasses import dataclass

from host_driver import errors
from tests.support.conversations.chats import rows_for

OK, REFUSED, UNKNOWN = "ok", "refused", "unknown"


@dataclass(frozen=True)
class Commit:
    called_s: float
    returned_s: float
    base: tuple[int, ...]
    mark: int
    outcome: str

    @property
    def content(self):
        return (*self.base, self.mark)


def commit_once(dpu, name, mark):
    """Read, append and commit; return None if the commit was never sent."""
    try:
        chat = dpu.conversation(name)
        read = chat.read()
        if not read.is_whole:
            return None
        chat.append([mark], rows_for([mark]))
    except errors.KvlaneError:
        return None
    called_s, outcome = time.monotonic(), OK
    try:
        chat.commit()
    except errors.StaleVersionError:
        outcome = REFUSED
    except errors.KvlaneError:
        outcome = UNKNOWN
    return Commit(called_s, time.monotonic(), tuple(read.tokens.tolist()), mark, outcome)


def faults_of(history, final):
    """Yield the reasons why no order of the commits explains them and the ``final`` content."""
    acknowledged = sorted((c for c in history if c.outcome == OK), key=lambda c: len(c.base))
    for one, other in itertools.pairwise(acknowledged):
        if other.base[: len(one.content)] != one.content:
            yield f"commits {one.mark} and {other.mark} have forked"
    by_mark, latest_call_s = {each.mark: each for each in history}, 0.0
    for place, mark in enumerate(final):
        commit = by_mark.get(mark)
        if commit is None or commit.outcome == REFUSED or commit.base != tuple(final[:place]):
            yield f"mark {mark} stands where no commit has put it"
            continue
        latest_call_s = max(latest_call_s, commit.called_s)
        if commit.outcome == OK and commit.returned_s < latest_call_s:
            yield f"commit {mark} stands behind one that began after it had returned"
    yield from (f"commit {c.mark} is lost" for c in acknowledged if c.mark not in final)
