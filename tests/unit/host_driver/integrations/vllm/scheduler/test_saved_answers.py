"""An answer is saved if the next prompt is likely to repeat it, or its request may be preempted."""

import json
import random
from dataclasses import dataclass, field
from hashlib import sha256
from types import SimpleNamespace

import pytest

from host_driver.integrations.vllm.protocol.settings import ConnectorSettings
from host_driver.integrations.vllm.scheduler.answer_rule import AnswerRule
from host_driver.integrations.vllm.scheduler.answers import Answers, may_reason
from kvlane.errors import ConfigError
from tests.support.engines.vllm_requests import (
    BLOCK_TOKENS,
    PLAIN,
    FakeLink,
    FakeRequest,
    FakeStep,
    new_side,
)

ANSWER_TOKENS = 40


@dataclass
class TextRequest(FakeRequest):
    all_token_ids: list[int] = field(default_factory=list)
    priority: int = 0
    arrival_time: int = 0

    @property
    def block_hashes(self):
        ends = range(BLOCK_TOKENS, len(self.all_token_ids) + 1, BLOCK_TOKENS)
        return [sha256(bytes(self.all_token_ids[:end])).digest() for end in ends]


class Server:
    """A scheduler side whose requests have tokens."""

    def __init__(self, *, reasons=False, setting=None):
        self.free_blocks = 500
        self._random, self._count = random.Random(1), 0
        answers = Answers(setting, AnswerRule(may_reason=reasons), PLAIN, lambda: self.free_blocks)
        self.side = new_side(FakeLink(), [bytes(32)], answers=answers)

    def words(self, count):
        return list(self._random.randbytes(count))

    def begin(self, prompt, **params):
        self._count += 1
        request = TextRequest(str(self._count), len(prompt), num_prompt_tokens=len(prompt))
        request.all_token_ids, request.arrival_time = list(prompt), self._count
        request.kv_transfer_params = params
        while self.side.loadable_tokens(request, 0) is None:
            pass
        self.step(request)
        request.all_token_ids += self.words(ANSWER_TOKENS)
        request.num_tokens += ANSWER_TOKENS
        return request

    def step(self, *requests):
        """Compute all tokens of some requests, and return those that save blocks."""
        tokens = {each.request_id: each.num_tokens - each.num_computed_tokens for each in requests}
        plan = self.side.plan_step(FakeStep(tokens, {name: list(range(1, 400)) for name in tokens}))
        for each in requests:
            each.num_computed_tokens = each.num_tokens
        return {run.request_id for run in plan.saves}

    def serve(self, prompt, **params):
        """Return the answer, and whether it was saved."""
        request = self.begin(prompt, **params)
        is_saved = bool(self.step(request))
        self.side.finished(request, [list(range(1, 400))])
        assert not self.step(), "the end saves nothing more"
        return request.all_token_ids[len(prompt) :], is_saved

    def chat(self, turns, *, keeps, start=()):
        """Return for each turn whether its answer was saved. The template opens the reasoning."""
        prompt, saved = [*start, *self.words(21)], []
        for _ in range(turns):
            answer, is_saved = self.serve([*prompt, 1, 2])
            prompt += ([1, 2, *answer] if keeps else answer[30:]) + self.words(9)
            saved.append(is_saved)
        return saved


def test_ordinary_chats_save_every_answer():
    server = Server()
    system = server.words(16)
    assert all(all(server.chat(3, keeps=True, start=system)) for _ in range(5))


def test_other_questions_and_repeated_prompts_drop_no_answer():
    server = Server()
    document = server.words(16)
    prompts = [document + server.words(5 + n % 3) for n in range(9)] + [document * 2] * 4
    assert all(server.serve(prompt)[1] for prompt in prompts)


def test_dropped_reasoning_is_never_saved():
    server = Server(reasons=True)
    assert not any(any(server.chat(3, keeps=False)) for _ in range(5))


def test_a_template_that_drops_reasoning_is_learned_and_unlearned():
    server = Server()
    assert server.chat(3, keeps=False) == [True, False, False]
    server.chat(2, keeps=False)
    assert not any(server.chat(3, keeps=False))
    assert [server.chat(2, keeps=True) for _ in range(5)][-1] == [True, True]


def test_a_tool_loop_saves_its_answers_beside_chats_that_do_not():
    server = Server(reasons=True)
    for _ in range(6):
        assert server.chat(5, keeps=True) == [False, True, True, True, True]
        assert not any(server.chat(2, keeps=False))


def test_a_server_of_tool_loops_saves_first_answers_too():
    server = Server(reasons=True)
    assert [server.chat(2, keeps=True) for _ in range(12)][-1] == [True, True]


@pytest.mark.parametrize(
    ("reasons", "setting", "asked", "saves"),
    [
        (True, True, None, True),
        (True, None, True, True),
        (True, None, "yes", False),
        (False, None, False, False),
        (False, True, False, False),
        (False, False, None, False),
        (False, False, True, False),
    ],
)
def test_a_request_overrides_all_but_the_operators_false(reasons, setting, asked, saves):
    server = Server(reasons=reasons, setting=setting)
    assert server.serve(server.words(20), save_answers=asked)[1] == saves


def test_a_request_that_asks_for_its_answer_keeps_its_own_limit():
    server = Server(reasons=True)
    assert not server.serve(server.words(20), save_answers=True, max_offload_tokens=20)[1]


@pytest.mark.parametrize(("setting", "saving"), [(None, {"3"}), (False, set())])
def test_the_next_request_to_be_preempted_saves_its_answer(setting, saving):
    server = Server(reasons=True, setting=setting)
    requests = [server.begin(server.words(20)) for _ in range(3)]
    assert not server.step(*requests)
    server.free_blocks = 2
    assert server.step(*requests) == saving


@pytest.mark.parametrize(
    ("parser", "name", "content", "reasons"),
    [
        ("qwen3", "other", "", True),
        ("", "chat_template.jinja", "{{ content.split('</think>')[-1] }}", True),
        ("", "tokenizer_config.json", json.dumps({"chat_template": "m.reasoning_content"}), True),
        ("", "tokenizer_config.json", json.dumps({"chat_template": "x", "1": "</think>"}), False),
        ("", "tokenizer_config.json", "[" * 100_000, False),
        ("", "tokenizer_config.json", "[]", False),
    ],
    ids=["parser", "jinja", "in the configuration", "only a token", "damaged", "no mapping"],
)
def test_a_parser_or_the_template_shows_reasoning(tmp_path, parser, name, content, reasons):
    (tmp_path / name).write_text(content)
    engine = SimpleNamespace(
        structured_outputs_config=SimpleNamespace(reasoning_parser=parser),
        model_config=SimpleNamespace(tokenizer=tmp_path, tokenizer_revision=None),
    )
    assert may_reason(engine) == reasons


def test_a_setting_in_quotes_is_refused():
    with pytest.raises(ConfigError, match="save_answers is 'false'; write true or false"):
        ConnectorSettings.from_mapping({"target": "a:1", "save_answers": "false"})
