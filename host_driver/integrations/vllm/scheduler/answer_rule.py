"""Whether an answer's blocks are worth storing. The vLLM connector and the planner share this.

They are read only if the next prompt repeats the answer. Chat templates drop reasoning, which
changes every block of the answer, but most keep it within a tool loop.
"""

from __future__ import annotations

_REMEMBERED_ANSWERS = 16
_LEAST_SHARE = 0.5
_LEAST_SHARE_WITH_REASONING = 0.9
"""Reasoning is long, so a tenth of dropped answers is the most that may be stored."""


class AnswerRule:
    """A chat's last answer decides for its next one. First answers follow those of other chats."""

    def __init__(self, *, may_reason: bool) -> None:
        self._least_share = _LEAST_SHARE_WITH_REASONING if may_reason else _LEAST_SHARE
        self._kept_share = 0.0 if may_reason else 1.0
        self._answers = 1

    def learn(self, *, was_kept: bool) -> None:
        """Note whether a chat's second prompt has repeated its first answer."""
        self._answers = min(self._answers + 1, _REMEMBERED_ANSWERS)
        self._kept_share += (was_kept - self._kept_share) / self._answers

    def saves(self, kept_last: bool | None) -> bool:
        """Decide for a prompt that repeats or drops its chat's last answer; None if unknown."""
        return self._kept_share >= self._least_share if kept_last is None else kept_last
