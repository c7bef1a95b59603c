"""A step of an offload job or of a pipeline, and its form in capsules and stored blocks."""

from __future__ import annotations

import re
import struct
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Protocol

from kvlane.errors import ConfigError
from kvlane.limits import MAX_AAD_BYTES, MAX_STEP_ARGUMENT_BYTES, MAX_STEPS

if TYPE_CHECKING:
    from kvlane.codecs.buffers import Bytes

QUANTISE, COMPRESS, ENCRYPT, CHECKSUM = KINDS = ("quantise", "compress", "encrypt", "checksum")
"""The kinds of steps, in the order in which a pipeline runs them."""
KIND_OF = {
    **dict.fromkeys(("aes-128-gcm", "aes-256-gcm"), ENCRYPT),
    **dict.fromkeys(("zstd", "lz4", "deflate"), COMPRESS),
    **dict.fromkeys(("crc32c", "sha256"), CHECKSUM),
    **dict.fromkeys(("fp8-e4m3", "fp8-e5m2", "int8", "int4"), QUANTISE),
}
ALGORITHMS = tuple(KIND_OF)
"""An algorithm's position is its number in capsules and stored blocks: only append here."""
FAST, STRONG = CALIBRATED = ("fast", "strong")
"""The lossy steps that need a model's tables. Only pipelines have them."""
CUSTOM = "custom"
"""The kind of a step that a user has written. In a pipeline, it has the lossy step's place."""
CUSTOM_NAME_BYTES, _CUSTOM_NUMBER = 32, 255
_CUSTOM_NAME = re.compile(r"[a-z][a-z0-9_]{0,23}@[1-9][0-9]{0,5}")
USUAL_QUALITY, BEST_QUALITY = 5, 9
_USUAL_BITS = {FAST: 4.3, STRONG: 2.55}
DTYPES = ("bfloat16", "float16")
KEY_BYTES = {"aes-128-gcm": 16, "aes-256-gcm": 32}
NONCE_BYTES, TAG_BYTES = 12, 16
HIGHEST_LEVEL = {"zstd": 19, "lz4": 12, "deflate": 12}
MOST_SHARING = 1 << 24
"""The highest ``group`` and ``channels``."""
_PACKED = struct.Struct("<BBBBIIBBH")
"""Algorithm, flags, level, dtype, group, channels, and the lengths of key, nonce and aad.

A custom step has its name in the place of the key, and its arguments in that of the aad.
"""
UNDO, DIGEST_ONLY = 1, 2


def is_custom(name: str) -> bool:
    """Return whether a step's name is that of a custom step, such as ``score@1``."""
    return bool(_CUSTOM_NAME.fullmatch(name))


def require_custom_name(name: str) -> None:
    """Raise ``ConfigError`` unless ``is_custom``."""
    if not is_custom(name):
        raise ConfigError(
            f"{name[:64]!r} is no valid NAME@VERSION; take a name of up to 24 small letters, "
            f"digits and underscores that begins with a letter, and a version from 1 to 999999"
        )


class StepDefinition(Protocol):
    """The code of a custom step; see ``CustomStep``."""

    def bound(self, nbytes: int) -> int:
        """Return the length of the target for a source of ``nbytes``."""

    def run(self, source: Bytes, arguments: bytes, target_bytes: int, *, undo: bool) -> Bytes:
        """Return the output, or raise ``StepError``."""


class _KeepsPacked:
    """A slot for ``pack_steps``. As a field it would appear in pickles and in ``asdict``."""

    __slots__ = ("_packed",)


@dataclass(frozen=True, slots=True)
class Step(_KeepsPacked):
    """One algorithm with its parameters."""

    algorithm: str
    undo: bool = False
    """True decrypts, decompresses, dequantises, or verifies and removes a checksum."""
    digest_only: bool = False
    """True makes a checksum the whole output; otherwise it is appended to the data."""
    level: int = 1
    dtype: str = "bfloat16"
    """The element type that is quantised."""
    group: int = 128
    """Consecutive elements that share a scale; 0 with no ``channels`` casts FP8 without scales."""
    channels: int = 0
    """If not 0, the data is rows of so many elements, and each column has a scale."""
    key: bytes = field(default=b"", repr=False)
    nonce: bytes = b""
    """The first buffer's nonce; each further buffer adds 1. Empty draws a random one."""
    aad: bytes = b""
    arguments: bytes = field(default=b"", repr=False)
    """Those of a custom step."""
    definition: StepDefinition | None = field(default=None, repr=False, compare=False)
    """The code of a custom step. Without it, only an agent can run the step."""

    def __post_init__(self) -> None:
        name = self.algorithm
        if name not in ALGORITHMS and not (isinstance(name, str) and is_custom(name)):
            raise ConfigError(
                f"unknown algorithm {name!r}; choose one of {', '.join(ALGORITHMS)}, or a custom "
                f"step as NAME@VERSION"
            )
        if type(self.arguments) is not bytes:
            raise ConfigError("arguments has another type than bytes; convert it with tobytes()")
        if self.arguments and self.kind != CUSTOM:
            raise ConfigError(f"{name} takes no arguments; omit them")
        if self.dtype not in DTYPES:
            raise ConfigError(f"cannot quantise dtype {self.dtype!r}; use {' or '.join(DTYPES)}")
        for option, least, most in (
            ("level", 1, HIGHEST_LEVEL.get(name, 1)),
            ("group", int(name.startswith("int") and not self.channels), MOST_SHARING),
            ("channels", 0, MOST_SHARING),
        ):
            if type(value := getattr(self, option)) is not int or not least <= value <= most:
                raise ConfigError(f"{option} of {name} is {value!r}; pass {least} to {most}")
        if self.digest_only and (self.kind != CHECKSUM or self.undo):
            raise ConfigError(f"this {name} step computes no digest; omit digest_only")
        self._check_secrets()

    def _check_secrets(self) -> None:
        if {type(self.key), type(self.nonce), type(self.aad)} != {bytes}:
            raise ConfigError("key, nonce or aad has another type than bytes; convert it")
        if len(self.key) != (wanted := KEY_BYTES.get(self.algorithm, 0)):
            raise ConfigError(f"the key has {len(self.key)} bytes; {self.algorithm} takes {wanted}")
        if len(self.nonce) not in (0, NONCE_BYTES):
            raise ConfigError(f"the nonce has {len(self.nonce)} bytes; pass {NONCE_BYTES}, or none")
        if len(self.aad) > MAX_AAD_BYTES:
            raise ConfigError(f"aad has {len(self.aad)} bytes; pass at most {MAX_AAD_BYTES}")

    @property
    def kind(self) -> str:
        """One of ``KINDS``, or ``CUSTOM``."""
        return KIND_OF.get(self.algorithm, CUSTOM)


def pack_steps(steps: Sequence[Step]) -> bytes:
    """Write a count, then each step's 16 bytes with its key, nonce and aad."""
    if not 1 <= len(steps) <= MAX_STEPS:
        raise ConfigError(f"a job has {len(steps)} steps; pass 1 to {MAX_STEPS}")
    packed = bytes([len(steps)])
    for step in steps:
        packed += getattr(step, "_packed", b"") or _pack(step)
    if len(packed) > MAX_STEP_ARGUMENT_BYTES:
        _require_short_arguments(steps)
    return packed


def _require_short_arguments(steps: Sequence[Step]) -> None:
    if (nbytes := sum(len(step.arguments) for step in steps)) > MAX_STEP_ARGUMENT_BYTES:
        raise ConfigError(
            f"the arguments have {nbytes} bytes; pass at most {MAX_STEP_ARGUMENT_BYTES} in a call"
        )


def _pack(step: Step) -> bytes:
    if step.kind == CUSTOM:
        _require_short_arguments([step])
        number, tails = _CUSTOM_NUMBER, (step.algorithm.encode(), b"", step.arguments)
    else:
        number, tails = ALGORITHMS.index(step.algorithm), (step.key, step.nonce, step.aad)
    flags = UNDO * bool(step.undo) | DIGEST_ONLY * bool(step.digest_only)
    numbers = (number, flags, step.level, DTYPES.index(step.dtype))
    packed = _PACKED.pack(*numbers, step.group, step.channels, *map(len, tails)) + b"".join(tails)
    object.__setattr__(step, "_packed", packed)
    return packed


def unpack_steps(data: bytes) -> tuple[Step, ...]:
    """Read the steps at the start of ``data``; raise ``ConfigError`` if they are invalid."""
    steps, at = [], 1
    try:
        for _ in range(data[0]):
            number, flags, level, dtype, group, channels, *sizes = _PACKED.unpack_from(data, at)
            tails = struct.unpack_from("{}s{}s{}s".format(*sizes), data, at + _PACKED.size)
            at += _PACKED.size + sum(sizes)
            ways = ((False, False), (True, False), (False, True))[flags]
            if number == _CUSTOM_NUMBER:
                require_custom_name(name := tails[0].decode("latin-1"))
                steps.append(Step(name, *ways, arguments=tails[2]))
            else:
                steps.append(
                    Step(ALGORITHMS[number], *ways, level, DTYPES[dtype], group, channels, *tails)
                )
    except (IndexError, struct.error):
        steps = []
    if not 1 <= len(steps) <= MAX_STEPS:
        raise ConfigError("the steps are malformed or of a newer release; upgrade kvlane")
    return tuple(steps)


def parse_pipeline(text: str) -> dict[str, str]:
    """Return the algorithm of each kind in a text such as ``int8,zstd,aes-256-gcm``, in order."""
    names, kinds = text.lower().replace(",", " ").split(), {}
    for name in names:
        if calibrated := calibrated_step(name):
            kinds[QUANTISE] = step_text(*calibrated)
        elif name in KIND_OF:
            kinds[KIND_OF[name]] = name
        elif is_custom(name):
            kinds[QUANTISE] = name
        else:
            known = ", ".join((*KIND_OF, *CALIBRATED, "or a custom step as NAME@VERSION"))
            raise ConfigError(f"unknown pipeline step {name!r}; list some of {known}")
    if len(kinds) < len(names):
        raise ConfigError(f"pipeline {text!r} has two steps of one kind; remove one")
    return {kind: kinds[kind] for kind in KINDS if kind in kinds}


def calibrated_step(text: str) -> tuple[str, int] | None:
    """Return the name and the quality of a step such as ``strong:7``; None for any other step."""
    name, has_quality, quality = text.partition(":")
    if name not in CALIBRATED:
        return None
    if has_quality and quality not in map(str, range(1, BEST_QUALITY + 1)):
        raise ConfigError(f"the quality of {name} is {quality!r}; write 1 to {BEST_QUALITY}")
    return name, int(quality or USUAL_QUALITY)


def step_text(name: str, quality: int) -> str:
    """Write a calibrated step as pipelines name it."""
    return name if quality == USUAL_QUALITY else f"{name}:{quality}"


def nominal_bits(name: str, quality: int = USUAL_QUALITY) -> float:
    """Return about how many bits a calibrated step takes for an element of ordinary text."""
    return _USUAL_BITS[name] + (quality - USUAL_QUALITY) / 2


def needs_tables(pipeline: str) -> bool:
    """Return whether a pipeline has a calibrated step."""
    return calibrated_step(parse_pipeline(pipeline).get(QUANTISE, "")) is not None
