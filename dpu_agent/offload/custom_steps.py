"""The operator's custom steps: their loading, their conditions, and their counters.

A step that hangs stays off for its tenant until that call has returned. With several such tenants
it is off for all, which bounds the threads left behind.
"""

from __future__ import annotations

import logging
import threading
import time
from collections import Counter
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from pkgutil import resolve_name

import numpy as np

from dpu_agent.offload.slots import Place
from dpu_agent.offload.step_threads import StepCall, call_step
from kvlane.codecs.buffers import Bytes
from kvlane.codecs.custom import CustomStep, sweeping
from kvlane.codecs.steps import QUANTISE, Step, is_custom, parse_pipeline
from kvlane.errors import ConfigError, KvlaneError, MissingStepError, StepError
from kvlane.limits import MAX_CUSTOM_STEPS, MAX_HUNG_TENANTS

_SHOWN_S = 300.0
"""A failure is a condition for so long, and the log gets one traceback in that time."""
_DECORATE = "write @custom_step(version=1, ...) as the function's topmost decorator"
_log = logging.getLogger(__name__)


class GuardedStep:
    """A step with its time limit, conditions and counters. Any thread may call."""

    def __init__(self, step: CustomStep) -> None:
        self.name, self.bound = step.name, step.bound
        self.has_inverse = step.inverse is not None
        self._step, self._lock = step, threading.Lock()
        self._hung: list[tuple[str, StepCall]] = []
        """The calls that were left behind, each with its tenant."""
        self._failure = 0.0, ""
        """The end of the condition, and its cause."""
        self.calls, self.spent_ns = Counter(ok=0, failed=0), 0

    def run_for(
        self, tenant: str, source: Bytes, arguments: bytes, target_bytes: int, undo: bool
    ) -> Bytes:
        """See ``CustomStep.run``."""
        begun_ns, outcome = time.monotonic_ns(), "failed"
        try:
            if self._is_off_for(tenant):
                raise StepError(self._hang())
            run = partial(self._run, source, arguments, target_bytes, undo)
            call = StepCall(self._step.timeout_ms, partial(self._turn_off, tenant))
            output, outcome = call_step(run, call), "ok"
            return output
        finally:
            with self._lock:
                self.calls[outcome] += 1
                self.spent_ns += time.monotonic_ns() - begun_ns

    def sweep_for(
        self, tenant: str, memory: Bytes, places: list[Place], arguments: bytes, most_bytes: int
    ) -> list[Bytes | None]:
        """Return the outputs that a compiled loop makes. ``run_for`` must take each None, and so
        tells of a failure."""
        rows = np.array([(*place, self.bound(place[1])) for place in places], np.int64)
        sweep, bounds = sweeping(self._step.function), rows[:, 2]
        if sweep is None or bounds.max() > most_bytes or self._is_off_for(tenant):
            return [None] * len(places)
        targets, lengths = np.zeros((len(rows), most_bytes), np.uint8), np.full(len(rows), -1)
        on_hang, begun_ns = partial(self._turn_off, tenant), time.monotonic_ns()
        call = StepCall(self._step.timeout_ms, on_hang, lambda: int((lengths >= 0).sum()))
        given = memory, rows, np.frombuffer(arguments, np.uint8), targets, lengths
        with suppress(Exception):
            call_step(partial(sweep, *given), call)
        are_made = ((lengths >= 0) & (lengths <= bounds)).tolist()
        with self._lock:
            self.calls["ok"] += sum(are_made)
            self.spent_ns += time.monotonic_ns() - begun_ns
        made = zip(targets, lengths.tolist(), are_made, strict=True)
        return [target[:length] if is_made else None for target, length, is_made in made]

    def causes(self) -> dict[str, str]:
        """Return the present conditions."""
        until_s, cause = self._failure
        causes = {"step_failed": cause} if time.monotonic() < until_s else {}
        return causes | ({"step_hung": self._hang()} if self._off_for() else {})

    def _run(self, source: Bytes, arguments: bytes, target_bytes: int, undo: bool) -> Bytes:
        try:
            return self._step.run(source, arguments, target_bytes, undo=undo)
        except StepError as error:
            self.note_failure(error)
            raise
        except BaseException as error:  # no signal reaches this thread, so the step has raised it
            failure = StepError(f"the step {self.name} has raised {type(error).__name__}")
            self.note_failure(failure)
            raise failure from error

    def _turn_off(self, tenant: str, call: StepCall) -> StepError:
        with self._lock:
            self._hung = [*(e for e in self._hung if not e[1].has_returned), (tenant, call)]
        _log.error("%s, so the step is off for %r until that call returns", self._hang(), tenant)
        return StepError(self._hang())

    def note_failure(self, error: StepError) -> None:
        """Make a failure the condition, unless another one is."""
        if (now_s := time.monotonic()) >= self._failure[0]:
            self._failure = now_s + _SHOWN_S, error.cause
            _log.error("%s", error, exc_info=error.__cause__)

    def _is_off_for(self, tenant: str) -> bool:
        off = self._off_for() if self._hung else ()
        return tenant in off or len(off) >= MAX_HUNG_TENANTS

    def _off_for(self) -> set[str]:
        return {tenant for tenant, call in self._hung if not call.has_returned}

    def _hang(self) -> str:
        return f"a call of the step {self.name} has not returned in {self._step.timeout_ms} ms"


@dataclass(frozen=True, slots=True)
class TenantStep:
    """Implements ``StepDefinition`` for one tenant's calls."""

    guarded: GuardedStep
    tenant: str

    def bound(self, nbytes: int) -> int:
        """See ``CustomStep.bound``."""
        return self.guarded.bound(nbytes)

    def run(self, source: Bytes, arguments: bytes, target_bytes: int, *, undo: bool) -> Bytes:
        """See ``CustomStep.run``."""
        return self.guarded.run_for(self.tenant, source, arguments, target_bytes, undo)


class CustomSteps:
    """The steps of ``offload.steps``. One that cannot be loaded raises ``ConfigError`` here."""

    def __init__(self, setting: str = "", pipelines: Iterable[str] = ()) -> None:
        """Each of the tenants' ``pipelines`` must be able to run its custom step."""
        if len(sources := setting.replace(",", " ").split()) > MAX_CUSTOM_STEPS:
            raise ConfigError(f"offload.steps has too many entries; keep {MAX_CUSTOM_STEPS}")
        self.by_name: dict[str, GuardedStep] = {}
        self._missing = 0.0, ""
        for source in sources:
            if (step := _loaded(source)).name in self.by_name:
                raise ConfigError(f"offload.steps has {step.name} twice; remove {source}")
            self.by_name[step.name] = GuardedStep(step)
        for text in pipelines:
            if is_custom(name := parse_pipeline(text).get(QUANTISE, "")):
                self.for_pipeline(name)

    def for_pipeline(self, name: str) -> GuardedStep:
        """Return a step that has an inverse, or raise ``ConfigError``."""
        if (step := self.by_name.get(name)) is None:
            has = ", ".join(self.by_name) or "none"
            raise ConfigError(f"this agent lacks the step {name} (it has {has}); see offload.steps")
        if not step.has_inverse:
            raise ConfigError(f"the step {name} has no inverse, which a pipeline needs; add one")
        return step

    def for_stored(self, name: str) -> GuardedStep:
        """Return the step that a stored block has passed, or raise ``MissingStepError``."""
        if (step := self.by_name.get(name)) is None or not step.has_inverse:
            cause = f"stored blocks need the inverse of the step {name}, which this agent lacks"
            self._missing = time.monotonic() + _SHOWN_S, cause
            raise MissingStepError(f"{cause}; add it to offload.steps")
        return step

    def defined(self, step: Step, tenant: str) -> Step:
        """Give a host's step its definition, if it is custom and the agent has it."""
        guarded = self.by_name.get(step.algorithm)
        return replace(step, definition=TenantStep(guarded, tenant)) if guarded else step

    def ways(self) -> list[tuple[str, bool]]:
        """Return the steps in each direction that they have."""
        steps = self.by_name.values()
        return [(e.name, False) for e in steps] + [(e.name, True) for e in steps if e.has_inverse]

    def causes(self) -> dict[str, str]:
        """Return the present conditions."""
        until_s, cause = self._missing
        causes = {"step_missing": cause} if time.monotonic() < until_s else {}
        for step in self.by_name.values():
            causes |= step.causes()
        return causes


def _loaded(source: str) -> CustomStep:
    try:
        step = resolve_name(source)
    except KvlaneError as error:
        raise ConfigError(f"offload.steps: {source}: {error}") from error
    except (ImportError, AttributeError, ValueError) as error:
        raise ConfigError(
            f"offload.steps: {source} cannot be imported ({error}); write module:function, and "
            f"install the module beside the agent or set PYTHONPATH"
        ) from error
    except Exception as error:  # the module may raise anything
        raise ConfigError(
            f"offload.steps: the import of {source} has raised {type(error).__name__} ({error}); "
            f"mend the module, and {_DECORATE}"
        ) from error
    if not isinstance(step, CustomStep):
        raise ConfigError(f"offload.steps: {source} is no step; {_DECORATE}")
    step.prepare()
    return step
