"""Measures each step: the bytes that a real agent keeps, the effect on the text, and the speed."""

from __future__ import annotations

import json
import math
import statistics
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing
from dataclasses import dataclass, field, replace
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import numpy as np
from threadpoolctl import threadpool_limits

from dpu_agent.offload.calibrated import BlockPast
from dpu_agent.offload.calibration.files import write_tables
from dpu_agent.offload.calibration.tables import SUFFIX, Tables
from dpu_agent.offload.config import OffloadConfig
from dpu_agent.offload.pipelines import Pipelines
from host_driver import DriverConfig, Namespace, connect_sync
from host_driver.emulated import EmulatedAgent, EmulatedOptions
from kvlane.codecs.buffers import Bytes
from kvlane.codecs.cache_layout import CacheLayout
from kvlane.codecs.steps import DTYPES
from kvlane.errors import TransferError
from kvlane_tools.codec.fitting import BLOCK_TOKENS
from kvlane_tools.codec.model import Context, Tell, TriedModel
from kvlane_tools.codec.passages import digest_of, passages_of
from kvlane_tools.codec.report import StepFigures
from kvlane_tools.codec.rivals import RIVALS

_TASKS = (
    "Retell this text in your own words.",
    "Write five questions about this text.",
    "Explain in detail what we can learn from this text.",
    "Write a letter to a friend about this text.",
)
_TIMED_BLOCKS, _TIMED_ROUNDS, _TIMED_PREFILLS = 8, 5, 3
_Z = 1.96
_KEY = bytes(32)

Trip = Callable[[Bytes], tuple[Bytes, int]]
"""Takes a context's blocks, and returns them decoded, with the bytes that were stored."""


@dataclass(slots=True)
class _StepTally:
    stored_bytes: int = 0
    divergence: float = 0.0
    equal: list[Any] = field(default_factory=list)
    answers: list[str] = field(default_factory=list)


class Comparison:
    """Contexts that calibration has not seen, and an agent with the tables. Close it."""

    def __init__(self, model: TriedModel, tables: Tables, tell: Tell) -> None:
        self._model, self._tables, self._tell = model, tables, tell
        self._layout = layout = CacheLayout.of_model(model.config, BLOCK_TOKENS)
        self._namespace = Namespace(kv_dtype=DTYPES[0], head_dim=layout.head_dim)
        self._undo, self._contexts = ExitStack(), list[Context]()
        self._folder = Path(self._undo.enter_context(TemporaryDirectory(prefix="kvlane-codec-")))
        self._agent: EmulatedAgent | None = None

    def close(self) -> None:
        """End the agent."""
        self._undo.close()

    def prepare(self, texts: Sequence[Path], count: int, tokens: int, answer_tokens: int) -> None:
        """Compute the contexts and their answers, and start the agent."""
        seen = self._tables.header.passages.split()
        unseen = (each for each in passages_of(texts, tokens) if digest_of(each) not in seen)
        self._contexts = self._model.contexts(unseen, _TASKS, count, tokens, self._tell)
        self._model.answer(self._contexts, answer_tokens, self._tell)
        write_tables(self._folder / f"model{SUFFIX}", self._tables)
        nbytes = max(64 << 20, 4 * self._contexts[0].rows.nbytes, 32 * self._layout.block_bytes)
        settings = (f"offload.tables_directory={json.dumps(str(self._folder))}",)
        options = EmulatedOptions(capacity=nbytes, link="pcie", settings=settings)
        self._agent = self._undo.enter_context(closing(EmulatedAgent(options)))

    def original_answers(self, count: int) -> list[str]:
        """Return the first answers with the unchanged cache."""
        return [self._model.text_of(each.answer) for each in self._contexts[:count]]

    def figures(self, steps: Sequence[str], shown_answers: int) -> Iterator[StepFigures]:
        """Measure steps. ``fast+strong`` is a block that passes both, as a recoded one does."""
        trips = {step: [*map(self._trip, step.split("+"))] for step in steps}
        tallies = {step: _StepTally() for step in steps}
        for number, context in enumerate(self._contexts):
            self._tell(f"comparing context {number + 1} of {len(self._contexts)}")
            original = self._model.predictions(context, context.states)
            for step, tally in tallies.items():
                self._try(context, original, trips[step], tally, shows=number < shown_answers)
        self._tell("timing")
        plain_bytes = self._contexts[0].rows.nbytes
        times_s = [self._model.prefill_s(self._contexts[0]) for _ in range(_TIMED_PREFILLS)]
        prefill, rates = plain_bytes / statistics.median(times_s), self._rates([*steps, "zstd"])
        for step, tally in tallies.items():
            equal = np.array(tally.equal)
            yield StepFigures(
                step=step,
                saved=1 - tally.stored_bytes / (plain_bytes * len(equal)),
                equal_tokens=float(equal.mean()),
                equal_tokens_interval=_interval(float(equal.mean()), equal.size),
                kl=max(tally.divergence, 0) / equal.size,
                tokens=equal.size,
                equal_answers=int(equal.all(1).sum()),
                contexts=len(equal),
                decoded_bytes_per_s=rates[step],
                times_zstd=rates[step] / rates["zstd"],
                times_prefill=rates[step] / prefill,
                answers=tally.answers,
            )

    def _try(
        self,
        context: Context,
        original: Any,
        trips: Sequence[Trip],
        tally: _StepTally,
        *,
        shows: bool,
    ) -> None:
        blocks, nbytes = context.rows.reshape(-1, self._layout.block_bytes), 0
        for trip in trips:
            blocks, nbytes = trip(blocks)
        predicted = self._model.predictions(context, states := context.states_of(blocks))
        tally.stored_bytes += nbytes
        tally.divergence += float((original.exp() * (original - predicted)).sum())
        tally.equal.append(equal := (predicted.argmax(-1) == original.argmax(-1)).numpy())
        if shows:  # an answer without a wrong prediction is the same when it runs free
            ids = (
                [context.answer]
                if equal.all()
                else self._model.generate([context], [states], len(equal))
            )
            tally.answers.append(self._model.text_of(ids[0]))

    def _trip(self, step: str) -> Trip:
        if step in RIVALS:
            return partial(_rival_trip, RIVALS[step](self._tables, self._layout))
        assert self._agent is not None
        config = DriverConfig(device_options={"link": "pcie"}, operation_timeout_ms=3_600_000)
        config = replace(
            config, pipeline=step, cache_layout=self._layout, control_timeout_ms=600_000
        )
        dpu = connect_sync(self._agent.control, namespace=self._namespace, config=config)
        self._undo.enter_context(dpu)

        def trip(blocks: Bytes) -> tuple[Bytes, int]:
            keys = [number.to_bytes(32, "big") for number in range(len(blocks))]
            stored = dpu.store(keys, blocks, positions=BLOCK_TOKENS * np.arange(len(keys)))
            nbytes, came = (
                dpu.stats().store.bytes,
                dpu.retrieve(keys, into := np.empty_like(blocks)),
            )
            if not (stored.ok.all() and came.ok.all()):
                raise TransferError(f"blocks have not passed {step}: {stored}; {came}")
            dpu.delete(keys)
            return into, nbytes

        return trip

    def _rates(self, steps: Sequence[str]) -> dict[str, float]:
        """Return the bytes that one core decodes in a second, with the agent's own code."""
        blocks = self._contexts[0].rows.reshape(-1, self._layout.block_bytes)
        chosen = list(enumerate(blocks))[-_TIMED_BLOCKS:]
        pipelines, out = (
            Pipelines(OffloadConfig(tables_directory=str(self._folder))),
            blocks[0].copy(),
        )

        def decoder(step: str, number: int, block: Bytes) -> Callable[[], object]:
            position = number * BLOCK_TOKENS
            if step in RIVALS:
                rival = RIVALS[step](self._tables, self._layout)
                return partial(rival.decode, _array(rival.encode(block, position)), position, out)
            pipeline = pipelines.for_session(self._namespace, step, self._layout)
            frame = np.empty(pipeline.bound(len(block)), np.uint8)
            frame = frame[: pipeline.encode(_KEY, block, frame, BlockPast(position))]
            return partial(pipeline.decode, _KEY, frame, out)

        calls = {step: [decoder(step.split("+")[-1], *each) for each in chosen] for step in steps}
        times_s: dict[str, list[float]] = {step: [] for step in calls}
        with threadpool_limits(1):
            for step in [*calls] * (1 + _TIMED_ROUNDS):
                began_s = time.perf_counter()
                for call in calls[step]:
                    call()
                times_s[step].append(time.perf_counter() - began_s)
        nbytes = len(chosen) * self._layout.block_bytes
        return {step: nbytes / statistics.median(own[1:]) for step, own in times_s.items()}


def _array(coded: bytes) -> Bytes:
    return np.frombuffer(bytearray(coded), np.uint8)


def _rival_trip(rival: Any, blocks: Bytes) -> tuple[Bytes, int]:
    decoded, nbytes = np.empty_like(blocks), 0
    for number, (block, out) in enumerate(zip(blocks, decoded, strict=True)):
        coded = _array(rival.encode(block, number * BLOCK_TOKENS))
        rival.decode(coded, number * BLOCK_TOKENS, out)
        nbytes += len(coded)
    return decoded, nbytes


def _interval(share: float, count: int) -> tuple[float, float]:
    """Return Wilson's 95 % interval."""
    middle, spread = share + _Z**2 / (2 * count), share * (1 - share) / count
    half, scale = _Z * math.sqrt(spread + (_Z / (2 * count)) ** 2), 1 + _Z**2 / count
    return max((middle - half) / scale, 0), min((middle + half) / scale, 1)
