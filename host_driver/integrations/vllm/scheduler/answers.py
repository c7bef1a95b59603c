"""Decides which requests save their answers, by watching whether later prompts repeat them."""

from __future__ import annotations

import json
import re
from collections import OrderedDict
from collections.abc import Callable, Collection, Iterable
from contextlib import suppress
from typing import Any, NamedTuple

from host_driver.integrations.downloads import model_folder
from host_driver.integrations.vllm.protocol.groups import CacheGroups
from host_driver.integrations.vllm.scheduler.answer_rule import AnswerRule
from host_driver.integrations.vllm.scheduler.request_params import UNLIMITED
from kvlane.limits import MAX_TEMPLATE_BYTES, MAX_WATCHED_ANSWERS

_OPENING_TOKENS = 4
"""The number of tokens at a prompt's end that may open the reasoning, and vanish with it."""
_RESERVE_BLOCKS = 2
"""A preemption is near when each running request has fewer free blocks in each group."""
_TOKENIZER_FILE = "tokenizer_config.json"
_REASONING = re.compile(r"</(\w+:)?think(ing)?>|reasoning_content|\[/THINK\]|<\|channel\|>analysis")


class _EndedTurn(NamedTuple):
    """A chat's last turn. It identifies the next prompt, and shows if that repeats the answer."""

    tail: range
    """The positions of the prompt's tokens after its last hash, without the opening ones."""
    tail_digest: int
    prompt_tokens: int
    answer_at: int
    answer_hash: bytes
    """The block hash at ``answer_at``, which covers the answer's first tokens."""
    is_first: bool


class _Choice(NamedTuple):
    saves: bool
    is_forced: bool
    is_first: bool


class Answers:
    """Limits each request's saves to its prompt, unless its answer is likely to be read."""

    def __init__(
        self,
        setting: bool | None,
        rule: AnswerRule,
        groups: CacheGroups,
        free_blocks: Callable[[], int],
    ) -> None:
        """``setting`` is ``save_answers``. ``free_blocks`` counts those of vLLM's pool."""
        self._setting, self._rule = setting, rule
        self._groups, self._free_blocks = groups, free_blocks
        self._choices: dict[str, _Choice] = {}
        self._endangered: set[str] = set()
        self._turns = OrderedDict[bytes, _EndedTurn]()
        """By the last hash of their prompts, the oldest first."""

    def begin(self, request: Any, asked: bool | None) -> None:
        """Decide for a new request. Its wish cannot lift the operator's ``false``."""
        forced = self._setting if asked is None or self._setting is False else asked
        kept_last = self._keeps_last_answer(request) if self._setting is None else None
        saves = self._rule.saves(kept_last) if forced is None else forced
        self._choices[request.request_id] = _Choice(saves, forced is not None, kept_last is None)

    def watch_preemptions(self, running: Collection[str], request_of: Callable[[str], Any]) -> None:
        """Let the requests that vLLM would preempt next save their answers, to load them later."""
        groups = len(self._groups.each)
        short_blocks = _RESERVE_BLOCKS * groups * len(running) - self._free_blocks()
        self._endangered.clear()
        if short_blocks <= 0:
            return
        for request in _in_order_of_preemption(map(request_of, running)):
            self._endangered.add(request.request_id)
            short_blocks -= request.num_tokens // self._groups.hit_tokens
            if short_blocks <= 0:
                break

    def most_tokens(self, request: Any) -> int:
        """Return the longest prefix that a request may save now."""
        choice = self._choices[request.request_id]
        if choice.saves or (request.request_id in self._endangered and not choice.is_forced):
            return UNLIMITED
        return int(request.num_prompt_tokens)

    def end(self, request: Any) -> None:
        """Forget a request, and wait for the next prompt of its chat."""
        choice = self._choices.pop(request.request_id, None)
        size, hashes = self._groups.hash_tokens, request.block_hashes
        lasting = request.num_prompt_tokens - _OPENING_TOKENS
        answer_at = (request.num_prompt_tokens + _OPENING_TOKENS) // size
        if not choice or self._setting is not None or lasting < size or answer_at >= len(hashes):
            return
        tail = range(lasting - lasting % size, lasting)
        last_hash = hashes[lasting // size - 1]
        self._turns[last_hash] = _EndedTurn(
            tail=tail,
            tail_digest=_digest_of(request, tail),
            prompt_tokens=request.num_prompt_tokens,
            answer_at=answer_at,
            answer_hash=hashes[answer_at],
            is_first=choice.is_first,
        )
        self._turns.move_to_end(last_hash)
        if len(self._turns) > MAX_WATCHED_ANSWERS:
            self._turns.popitem(last=False)

    def _keeps_last_answer(self, request: Any) -> bool | None:
        """Whether a prompt repeats the answer of the turn that it continues; None without one."""
        hashes = request.block_hashes
        if not (known := self._turns.keys() & hashes):
            return None
        last_hash = max(known, key=lambda each: self._turns[each].prompt_tokens)
        turn = self._turns[last_hash]
        is_longer = request.num_prompt_tokens > turn.prompt_tokens
        if not is_longer or _digest_of(request, turn.tail) != turn.tail_digest:
            return None
        del self._turns[last_hash]
        was_kept = turn.answer_hash in hashes[turn.answer_at : turn.answer_at + 1]
        if turn.is_first:
            self._rule.learn(was_kept=was_kept)
        return was_kept


def _digest_of(request: Any, positions: range) -> int:
    return hash(tuple(request.all_token_ids[positions.start : positions.stop]))


def _in_order_of_preemption(requests: Iterable[Any]) -> list[Any]:
    return sorted(requests, key=lambda each: (each.priority, each.arrival_time), reverse=True)


def may_reason(engine: Any) -> bool:
    """Whether an engine has a reasoning parser, or a chat template that handles reasoning."""
    if engine.structured_outputs_config.reasoning_parser:
        return True
    model = engine.model_config
    folder = model_folder(str(model.tokenizer), _TOKENIZER_FILE, model.tokenizer_revision)
    for name in ("chat_template.jinja", "chat_template.json", _TOKENIZER_FILE):
        with suppress(OSError, ValueError, KeyError, TypeError, RecursionError):
            with (folder / name).open("rb") as file:
                text = file.read(MAX_TEMPLATE_BYTES).decode()
            template = json.loads(text)["chat_template"] if name.endswith(".json") else text
            return bool(_REASONING.search(str(template)))
    return False
