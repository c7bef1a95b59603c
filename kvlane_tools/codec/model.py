"""A transformers model that computes in float32, and the contexts on which it is tried."""

from __future__ import annotations

import inspect
import time
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any

import numpy as np
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer, DynamicCache

from dpu_agent.offload.calibration.tables import Floats
from host_driver.integrations.transformers.model import describe_model
from kvlane.codecs.buffers import Bytes
from kvlane.codecs.cache_layout import CacheLayout
from kvlane.errors import ConfigError
from kvlane_tools.codec.passages import digest_of

Tell = Callable[[str], None]
_TEXT = "{text}"
_BATCH_BYTES = 512 << 20
_SHIFT, _TRIED_TOKENS, _TOLERANCE = 37, 8, 1e-2


@dataclass(slots=True)
class Context:
    """A prompt whose last token is not cached, and the model's greedy answer."""

    digest: str
    prompt: Any
    states: Any
    """The cache in bfloat16, as [token, layer, key or value, head, element]."""
    answer: Any = None

    @property
    def rows(self) -> Bytes:
        """The cache's bytes, with a row for each token."""
        rows: Bytes = self.states.flatten(1).view(torch.uint8).numpy()
        return rows

    def states_of(self, rows: Bytes) -> Any:
        """Return other bytes in the form of ``states``."""
        return torch.from_numpy(rows).view(torch.bfloat16).view(self.states.shape)


class TriedModel:
    """Loads a model with full attention in all layers, or raises ``ConfigError``."""

    def __init__(self, name: str) -> None:
        try:
            self._tokenizer = AutoTokenizer.from_pretrained(name)
            self._model = AutoModelForCausalLM.from_pretrained(name, dtype=torch.float32)
        except (OSError, ValueError) as error:
            cause = str(error).strip().partition("\n")[0].rstrip(".")
            raise ConfigError(
                f"{name} cannot be loaded ({cause}); name a language model or its folder"
            ) from None
        self._model.requires_grad_(False)
        # Earlier releases, which engines pin, have the second name and ignore the first.
        known = inspect.signature(self._model.forward).parameters
        self._cache_argument = "cache" if "cache" in known else "past_key_values"
        self.name, self.config = name, self._model.config
        if describe_model(self._model, "any", 1)[1].is_hybrid:
            raise ConfigError(f"{name} has windows or recurrent layers, which no lossy step fits")
        self.layout = CacheLayout.of_model(self.config, 1)
        self._tried = torch.arange(_TRIED_TOKENS) % self.config.vocab_size
        if self._prefill(self._tried)[0].numel() != self.layout.channels:
            raise ConfigError(f"{name} keeps no plain keys and values, which the steps need")

    def rotation(self) -> tuple[Floats, bool]:
        """Return the frequencies of the keys' rotation, and whether a pair's elements are adjacent.

        Both are checked: moving a prompt must only turn its keys by these angles.
        """
        found = [each for name, each in self._model.named_buffers() if name.endswith(".inv_freq")]
        if not found:
            return np.zeros(0, np.float32), False
        frequencies = found[0].float()
        here, moved = (self._prefill(self._tried, first) for first in (0, _SHIFT))
        angles = frequencies * torch.full((len(here), 1), _SHIFT)
        for are_adjacent in (False, True):
            if (turned(here, angles, are_adjacent) - moved).norm() <= _TOLERANCE * moved.norm():
                return frequencies.numpy(), are_adjacent
        raise ConfigError(f"{self.name} rotates its keys in a way that the steps cannot undo")

    def contexts(
        self, passages: Iterable[str], tasks: Sequence[str], count: int, tokens: int, tell: Tell
    ) -> list[Context]:
        """Compute the caches of prompts that have a passage and a task each."""
        if tokens >= (most := getattr(self.config, "max_position_embeddings", None) or 1 << 30):
            raise ConfigError(f"{self.name} takes {most} tokens; lower --tokens")
        prompts = list(zip(range(count), self._prompts(passages, tasks, tokens), strict=False))
        if len(prompts) < count:
            raise ConfigError(
                f"the text has {len(prompts)} unused passages of {tokens} tokens, and {count} are "
                f"needed; bring more with --text, or lower --contexts or --tokens"
            )
        contexts = []
        for number, (digest, prompt) in prompts:
            tell(f"reading context {number + 1} of {count}")
            contexts.append(Context(digest, prompt, self._prefill(prompt[:-1]).bfloat16()))
        return contexts

    def _prompts(
        self, passages: Iterable[str], tasks: Sequence[str], tokens: int
    ) -> Iterator[tuple[str, Any]]:
        number, tokenizer = 0, self._tokenizer
        for passage in passages:
            form = f"{_TEXT}\n\n{tasks[number % len(tasks)]}"
            if tokenizer.chat_template:
                said = [{"role": "user", "content": form}]
                form = tokenizer.apply_chat_template(
                    said, tokenize=False, add_generation_prompt=True
                )
            parts = [*form.split(_TEXT, 1), passage]
            before, after, body = tokenizer(
                parts, add_special_tokens=False, verbose=False
            ).input_ids
            if len(before) + len(after) > tokens:
                raise ConfigError(f"the task alone has more than {tokens} tokens; raise --tokens")
            if len(ids := [*before, *body][: tokens + 1 - len(after)] + after) > tokens:
                number += 1
                yield digest_of(passage), torch.tensor(ids)

    def answer(self, contexts: Sequence[Context], tokens: int, tell: Tell) -> None:
        """Give each context its greedy answer."""
        most = getattr(self.config, "max_position_embeddings", None) or 1 << 30
        if len(contexts[0].states) + tokens > most:
            raise ConfigError(f"{self.name} takes {most} tokens with the answer; lower --tokens")
        size = max(1, _BATCH_BYTES // (2 * contexts[0].states.nbytes))
        for first in range(0, len(contexts), size):
            tell(f"answering context {first + 1} of {len(contexts)}")
            batch = contexts[first : first + size]
            answers = self.generate(batch, [each.states for each in batch], tokens)
            for context, answer in zip(batch, answers, strict=True):
                context.answer = answer

    def generate(self, contexts: Sequence[Context], states: Sequence[Any], tokens: int) -> Any:
        """Return the greedy answers that follow from these caches."""
        cache, ids = self._cache(states), [torch.stack([each.prompt[-1:] for each in contexts])]
        for _ in range(tokens):
            ids.append(self._logits(ids[-1], cache).argmax(-1))
        return torch.cat(ids[1:], 1)

    def predictions(self, context: Context, states: Any) -> Any:
        """Return the log-probabilities of each token of the answer, after the ones before it."""
        read = torch.cat([context.prompt[-1:], context.answer[:-1]])
        return self._logits(read[None], self._cache([states]))[0].log_softmax(-1)

    def gradient(self, context: Context, rng: Any) -> Any:
        """Return a gradient of the cache whose covariance is the answer's Fisher information."""
        states = context.states.float().requires_grad_()
        predicted = self.predictions(context, states)
        drawn = torch.multinomial(predicted.detach().exp(), 1, generator=rng)
        return torch.autograd.grad(predicted.gather(1, drawn).sum(), states)[0]

    def prefill_s(self, context: Context) -> float:
        """Return the time in which one core computes a context's cache."""
        threads, began_s = torch.get_num_threads(), time.perf_counter()
        torch.set_num_threads(1)
        self._prefill(context.prompt[:-1])
        torch.set_num_threads(threads)
        return time.perf_counter() - began_s

    def text_of(self, ids: Any) -> str:
        """Return the text of tokens."""
        return str(self._tokenizer.decode(ids))

    def _prefill(self, ids: Any, first: int = 0) -> Any:
        cache, positions = DynamicCache(config=self.config), torch.arange(first, first + len(ids))
        self._model.base_model(ids[None], position_ids=positions[None], **self._using(cache))
        parts = [each[0] for layer in cache.layers for each in (layer.keys, layer.values)]
        if len({part.shape for part in parts}) > 1:
            raise ConfigError(f"{self.name} has keys and values of several shapes; no step fits")
        return torch.stack(parts).unflatten(0, (-1, 2)).movedim(3, 0).contiguous()

    def _using(self, cache: Any) -> dict[str, Any]:
        return {self._cache_argument: cache, "use_cache": True}

    def _cache(self, states: Sequence[Any]) -> Any:
        cache = DynamicCache(config=self.config)
        for number, layers in enumerate(zip(*(each.unbind(1) for each in states), strict=True)):
            keys, values = torch.stack(layers).float().permute(2, 0, 3, 1, 4)
            cache.update(keys, values, number)
        return cache

    def _logits(self, ids: Any, cache: Any) -> Any:
        logits = self._model(ids, **self._using(cache)).logits
        if (end := self._tokenizer.eos_token_id) is not None:
            logits[..., end] = -1e4  # so all answers have the same length
        return logits


def turned(states: Any, angles: Any, are_adjacent: bool) -> Any:
    """Return states in float32 whose keys are turned by ``angles``, which is [token, pair]."""
    states, pairs = states.to(torch.float32, copy=True), angles.shape[1]
    keys, angles = states[:, :, 0, :, : 2 * pairs], angles[:, None, None]
    halves = (keys[..., ::2], keys[..., 1::2]) if are_adjacent else keys.tensor_split(2, -1)
    result = torch.complex(*halves) * torch.polar(torch.ones_like(angles), angles)
    halves[0][:], halves[1][:] = result.real, result.imag
    return states
