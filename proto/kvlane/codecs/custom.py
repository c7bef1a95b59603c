"""Custom steps, which users write in Python. Agent and host run them through the same checks."""

from __future__ import annotations

import math
from collections.abc import Callable
from dataclasses import dataclass

import numpy as np

from kvlane.codecs._custom_kernels import compiled
from kvlane.codecs._custom_kernels import sweeping as sweeping
from kvlane.codecs.buffers import Bytes, put
from kvlane.codecs.steps import Step, StepDefinition, require_custom_name
from kvlane.errors import ConfigError, StepError
from kvlane.limits import MAX_BLOCK_BYTES, MAX_STEP_RATIO, MAX_STEP_TIMEOUT_MS

StepFunction = Callable[[Bytes, Bytes, Bytes], int]
"""Takes the source, the arguments and the target, and returns the output's length."""


@dataclass(frozen=True, eq=False)
class CustomStep:
    """The result of ``custom_step``."""

    name: str
    """``NAME@VERSION``, as jobs, pipelines and stored blocks have it."""
    function: StepFunction
    inverse: StepFunction | None
    output_bytes: int
    output_ratio: float
    timeout_ms: int

    def __post_init__(self) -> None:
        require_custom_name(self.name)
        for option, kinds, least, most in (
            ("output_bytes", (int,), int(not self.output_ratio), MAX_BLOCK_BYTES),
            ("output_ratio", (int, float), 0, MAX_STEP_RATIO),
            ("timeout_ms", (int,), 1, MAX_STEP_TIMEOUT_MS),
        ):
            if type(value := getattr(self, option)) not in kinds or not least <= value <= most:
                raise ConfigError(f"{option} of {self.name} is {value!r}; pass {least} to {most}")
        if not (self.inverse is None or callable(self.inverse)):
            raise ConfigError(f"the inverse of {self.name} is no function; pass a plain one")

    def step(self, arguments: bytes = b"", *, undo: bool = False) -> Step:
        """Return the step for ``offload`` and ``apply``."""
        if undo and self.inverse is None:
            raise ConfigError(f"{self.name} has no inverse; pass one to custom_step")
        return Step(self.name, undo, arguments=arguments, definition=self)

    def bound(self, nbytes: int) -> int:
        """Return the length of the target for a source of ``nbytes``."""
        return min(self.output_bytes + math.ceil(self.output_ratio * nbytes), MAX_BLOCK_BYTES)

    def prepare(self) -> None:
        """Compile the numba functions, or raise ``ConfigError``."""
        for function in filter(None, (self.function, self.inverse)):
            compiled(function)
        sweeping(self.function)

    def run(self, source: Bytes, arguments: bytes, target_bytes: int, *, undo: bool) -> Bytes:
        """Return the output, or raise ``StepError``.

        The target is new, so a step can neither hand out old bytes nor write late into a buffer.
        """
        if (function := self.inverse if undo else self.function) is None:
            raise StepError(f"the step {self.name} has no inverse; give it one")
        source, target = source.view(), np.zeros(target_bytes, np.uint8)
        source.flags.writeable = False
        try:
            length = compiled(function)(source, np.frombuffer(arguments, np.uint8), target)
        except Exception as error:
            # The exception's text may have a tenant's data, so only the log gets it.
            raise StepError(f"the step {self.name} has raised {type(error).__name__}") from error
        if isinstance(length, bool) or not isinstance(length, int | np.integer):
            raise StepError(
                f"the step {self.name} has returned a {type(length).__name__}; return the "
                f"output's length"
            )
        if not 0 <= length <= target_bytes:
            raise StepError(
                f"the step {self.name} has returned the length {length} for a target of "
                f"{target_bytes} bytes; raise output_bytes or output_ratio"
            )
        return target[:length]


def custom_step(
    *,
    version: int,
    output_bytes: int = 0,
    output_ratio: float = 0,
    inverse: StepFunction | None = None,
    timeout_ms: int = 5_000,
) -> Callable[[StepFunction], CustomStep]:
    """Make a step of ``function(source, arguments, target)``, which returns the output's length.

    The target has ``output_bytes``, plus ``output_ratio`` times the source's length.
    """

    def define(function: StepFunction) -> CustomStep:
        name = f"{function.__name__}@{version!r}"
        return CustomStep(name, function, inverse, output_bytes, output_ratio, timeout_ms)

    return define


def bound(step: Step, nbytes: int) -> int | None:
    """See ``run.output_bound``."""
    return step.definition.bound(nbytes) if step.definition and not step.undo else None


def apply(step: Step, source: Bytes, out: Bytes) -> int:
    """Run a step's function."""
    definition = _definition_of(step)
    output = definition.run(source, step.arguments, definition.bound(len(source)), undo=False)
    return put(out, output.data)


def undo(step: Step, source: Bytes, out: Bytes) -> int:
    """Run its inverse, whose target is as long as ``out``."""
    return put(out, _definition_of(step).run(source, step.arguments, len(out), undo=True).data)


def _definition_of(step: Step) -> StepDefinition:
    if step.definition is None:
        raise ConfigError(
            f"this host has only the name of {step.algorithm}, and the agent does not run it; add "
            f"it to the agent's offload.steps, or import it and pass its step()"
        )
    return step.definition
