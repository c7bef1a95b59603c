"""Chooses a session's steps, and turns its blocks into frames and back."""

from __future__ import annotations

import logging
import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import lru_cache
from typing import TYPE_CHECKING

import numpy as np

from dpu_agent.base.tenant_names import names_of
from dpu_agent.data.cipher.frame_mark import mark_of
from dpu_agent.offload.calibrated import BlockPast, Calibration, decode_body
from dpu_agent.offload.calibrated_head import HEAD_BYTES
from dpu_agent.offload.config import OffloadConfig
from dpu_agent.offload.custom_steps import CustomSteps, GuardedStep
from dpu_agent.offload.frames import (
    HEADER,
    Bytes,
    Recipe,
    damaged,
    data_key_id,
    plain_length,
    read_header,
    recipe_of,
)
from dpu_agent.offload.missing_keys import ForeignKeyError, MissingKeys
from dpu_agent.offload.needed_keys import NeededKeys
from dpu_agent.offload.tables_directory import TablesDirectory
from kvlane.codecs.cache_layout import CacheLayout
from kvlane.codecs.element_types import quantisable_type
from kvlane.codecs.run import output_bound, run_steps, warm_up
from kvlane.codecs.steps import (
    CUSTOM,
    CUSTOM_NAME_BYTES,
    ENCRYPT,
    QUANTISE,
    TAG_BYTES,
    Step,
    calibrated_step,
    is_custom,
    nominal_bits,
    parse_pipeline,
    step_text,
)
from kvlane.errors import CodecError, ConfigError, OutputTooSmallError, StepError, StorageError
from kvlane.limits import MAX_LOSSY_PASSES
from kvlane.namespace import Namespace

if TYPE_CHECKING:
    from dpu_agent.offload.key_ciphers import TenantCipher
    from dpu_agent.offload.open_ciphers import TenantCiphers

_STRENGTH = {"aes-256-gcm": 1, "sha256": 1}
_DEFAULT_GROUP = 128
_REFUSAL_SHOWN_S = 300.0
_NO_KEYS = "this agent has no keys; set its offload.key_directory and offload.master_key_file"
_UNKNOWN, _NO_TABLES = BlockPast(), TablesDirectory()
_CUSTOM_GROWTH, _CUSTOM_SPARE_BYTES = 2, 4096
"""These bound the output of a custom step, whose name a reader learns only after decoding."""
_log = logging.getLogger(__name__)


class _Intermediates(threading.local):
    """A thread's buffers between steps. New ones would cost page faults for every block."""

    def __init__(self) -> None:
        self._buffers = [np.empty(0, np.uint8)] * 2

    def take(self, which: int, nbytes: int) -> Bytes:
        if len(self._buffers[which]) < nbytes:
            self._buffers[which] = np.empty(nbytes, np.uint8)
        return self._buffers[which][:nbytes]


_ROUNDING_BYTES = 8
"""The most that an unfinished group adds to a quantised block."""
_intermediates = _Intermediates()
_QUANTISED, _COMPRESSED = range(2)


class _ReadySteps:
    """A recipe in one direction, prepared once. A kind that it lacks is an empty tuple."""

    def __init__(self, recipe: Recipe, *, undo: bool) -> None:
        quantise, compress, self.encrypt, checksum = recipe.names
        self.calibrated = recipe if recipe.is_calibrated else None
        self.is_custom = quantise == CUSTOM
        quantise = "" if self.calibrated or self.is_custom else quantise
        self.quantise = (
            (Step(quantise, undo, dtype=recipe.dtype, group=recipe.group),) if quantise else ()
        )
        self.compress = (Step(compress, undo),) if compress else ()
        self.checksum = (Step(checksum, digest_only=True),) if checksum else ()
        self.header_bytes, self.added_bytes = recipe.header_bytes, recipe.added_bytes
        self.digest_bytes = recipe.digest_bytes
        self._sizing = tuple(replace(step, undo=False) for step in self.quantise)
        if steps := (*self.quantise, *self.compress, *self.checksum):
            warm_up(steps)

    def quantised_bytes(self, nbytes: int) -> int:
        """Return a block's greatest size before compression."""
        if self.calibrated:
            return HEAD_BYTES + nbytes
        if self.is_custom:
            return CUSTOM_NAME_BYTES + _CUSTOM_GROWTH * nbytes + _CUSTOM_SPARE_BYTES
        return (output_bound(self._sizing, nbytes) or 0) if self._sizing else nbytes


@lru_cache(maxsize=256)
def _undoing(packed: bytes) -> _ReadySteps:
    recipe = Recipe.unpack(packed)
    if recipe.quantise not in ("", CUSTOM) and not recipe.is_calibrated:
        try:
            Step(recipe.quantise, group=recipe.group)
        except ConfigError:
            raise damaged("its group is invalid") from None
    return _ReadySteps(recipe, undo=True)


class Pipeline:
    """One session's steps and its tenant's keys. Any thread may call it."""

    def __init__(
        self,
        recipe: Recipe,
        cipher: TenantCipher | None,
        tables: TablesDirectory | None = None,
        calibration: Calibration | None = None,
        missing: MissingKeys | None = None,
        customs: CustomSteps | None = None,
        tenant: str = "",
    ) -> None:
        """A calibrated step encodes with ``calibration``; decoding finds its own in ``tables``."""
        self.algorithms = tuple(filter(None, recipe.names))
        first = [step_text(recipe.quantise, recipe.group)] if recipe.is_calibrated else []
        self.text = ",".join([*first, *self.algorithms[len(first) :]])
        self._tables, self._calibration = tables or _NO_TABLES, calibration
        self._missing = missing or MissingKeys()
        self.note_use: Callable[[bytes], None] = lambda _key: None
        """Is told the key of each block that a calibrated step encodes or decodes."""
        self._customs, self._tenant = customs or CustomSteps(), tenant
        self._custom: GuardedStep | None = None
        if is_custom(recipe.quantise):
            self._custom = self._customs.for_pipeline(recipe.quantise)
            recipe = replace(recipe, quantise=CUSTOM)
        self._steps, self.cipher = _ReadySteps(recipe, undo=False), cipher
        self.recipe = recipe
        self._with_compression = recipe.pack()
        self._without_compression = replace(recipe, compress="").pack()

    def defined(self, step: Step) -> Step:
        """Give a step of the session's host its definition, if it is custom."""
        return self._customs.defined(step, self._tenant)

    def only_encrypting(self) -> Pipeline:
        """Return the pipeline without its other steps."""
        return Pipeline(Recipe(encrypt=self._steps.encrypt), self.cipher)

    @property
    def suits_threads(self) -> bool:
        """Whether the cipher threads can run the steps, and can have all keys that those need."""
        has_keys = not (self.cipher and self.recipe.encrypt) or self.cipher.suits_threads
        return has_keys and not (self.recipe.is_calibrated or self._custom)

    def equip_threads(self) -> None:
        """Give the cipher threads a sealing key, if they can run this pipeline and need one."""
        if self.cipher and self.recipe.encrypt and self.suits_threads:
            self.cipher.equip(self.recipe.encrypt)

    def bound(self, nbytes: int) -> int:
        """Return the size of the largest frame for a block of ``nbytes``."""
        body_bytes = self._steps.quantised_bytes(nbytes)
        if self._custom:
            body_bytes = min(body_bytes, CUSTOM_NAME_BYTES + self._custom.bound(nbytes))
        return self._steps.added_bytes + body_bytes

    @property
    def frame_bound(self) -> tuple[int, int]:
        """A line above ``bound``: a number of bytes, and the bytes more for each MiB of a block."""
        per_mib = self.bound(2 << 20) - self.bound(1 << 20)
        return self.bound(0) + _ROUNDING_BYTES, per_mib + _ROUNDING_BYTES * (per_mib != 1 << 20)

    def encode(self, key: bytes, block: Bytes, out: Bytes, past: BlockPast = _UNKNOWN) -> int:
        """Write a block's frame and return its length; raise ``CodecError`` if it cannot fit."""
        steps, start = self._steps, self._steps.header_bytes
        room = len(out) - steps.added_bytes
        place = out[start : start + max(room, 0)]
        body = block
        if steps.calibrated and self._calibration:
            body = _intermediates.take(_QUANTISED, steps.quantised_bytes(len(block)))
            body = body[: self._calibration.encode(steps.calibrated, block, past, body)]
            self.note_use(key)
        if self._custom:
            body = self._custom_body(self._custom, block)
        body, packed, is_placed = self._shrink(body, place)
        if len(body) > room:
            raise OutputTooSmallError(
                f"a frame of {len(body) + steps.added_bytes} bytes does not fit into {len(out)}; "
                f"raise store.block_bytes"
            )
        header, end = HEADER.pack(mark_of(key), len(block), packed), start + len(body)
        if steps.encrypt:
            assert self.cipher is not None
            end = self.cipher.encrypt(steps.encrypt, key, header, body, out)
        else:
            out.data[:start] = header
            if not is_placed:
                out[start:end] = body
        if steps.checksum:
            end += run_steps(steps.checksum, out[:end], out[end:])
        return end

    def _custom_body(self, step: GuardedStep, block: Bytes) -> Bytes:
        most_bytes = self.bound(len(block)) - self._steps.added_bytes - CUSTOM_NAME_BYTES
        output = step.run_for(self._tenant, block, b"", most_bytes, undo=False)
        body = _intermediates.take(_QUANTISED, CUSTOM_NAME_BYTES + len(output))
        body.data[:CUSTOM_NAME_BYTES] = step.name.encode().ljust(CUSTOM_NAME_BYTES, b"\0")
        body[CUSTOM_NAME_BYTES:] = output
        return body

    def _shrink(self, body: Bytes, place: Bytes) -> tuple[Bytes, bytes, bool]:
        """Quantise and compress. Return the body, its recipe, and whether it is in ``place``."""
        steps, is_placed = self._steps, False
        if steps.quantise:
            is_placed = not (steps.compress or steps.encrypt)
            nbytes = steps.quantised_bytes(len(body))
            target = place if is_placed else _intermediates.take(_QUANTISED, nbytes)
            body = target[: run_steps(steps.quantise, body, target)]
        if steps.compress:
            target = _intermediates.take(_COMPRESSED, len(place)) if steps.encrypt else place
            try:
                nbytes = run_steps(steps.compress, body, target)
            except OutputTooSmallError:
                nbytes = len(body)
            if nbytes < len(body):
                return target[:nbytes], self._with_compression, not steps.encrypt
        return body, self._without_compression, is_placed

    def decode(self, key: bytes, frame: Bytes, out: Bytes) -> int:
        """Undo the steps that a frame records, and return the block's length.

        ``CodecError`` means that the frame is unreadable for good. Other errors may pass.
        """
        self.undo(key, frame, out)
        return plain_length(frame)

    def undo(self, key: bytes, frame: Bytes, out: Bytes) -> tuple[BlockPast, Calibration | None]:
        """Do as ``decode``, and tell how a calibrated step has coded the block."""
        mark, length, packed = read_header(frame)
        steps = _undoing(packed)
        if mark != mark_of(key) or len(frame) < steps.added_bytes:
            raise damaged("it is cut off, or belongs to another key")
        if len(out) < length:
            raise ConfigError(f"a block has {length} bytes; pass a buffer of that size")
        if steps.checksum:
            frame = _without_checksum(steps, frame)
        out = target = out[:length]
        if steps.quantise or steps.calibrated or steps.is_custom:
            target = _intermediates.take(_QUANTISED, steps.quantised_bytes(length))
        body = self._body(steps, key, frame, target)
        if steps.compress:
            body = target[: run_steps(steps.compress, body, target)]
        if steps.calibrated:
            self.note_use(key)
            return decode_body(self._tables, steps.calibrated, body, out)
        if steps.is_custom:
            self._undo_custom(body, out)
            return _UNKNOWN, None
        if steps.quantise:
            body = out[: run_steps(steps.quantise, body, out)]
        if len(body) != length:
            raise damaged(f"it has {len(body)} bytes instead of {length}")
        if not (steps.encrypt or steps.compress or steps.quantise):
            out[:] = body
        return _UNKNOWN, None

    def _undo_custom(self, body: Bytes, out: Bytes) -> None:
        """A step's fault raises ``StepError``, which keeps the block for a mended step."""
        name = body[:CUSTOM_NAME_BYTES].tobytes().rstrip(b"\0").decode("latin-1")
        if not is_custom(name):
            raise damaged("the name of its step is invalid")
        step = self._customs.for_stored(name)
        block = step.run_for(self._tenant, body[CUSTOM_NAME_BYTES:], b"", len(out), undo=True)
        if len(block) != len(out):
            error = StepError(f"the inverse of {name} has made {len(block)} of {len(out)} bytes")
            step.note_failure(error)
            raise error
        out[:] = block

    def _body(self, steps: _ReadySteps, key: bytes, frame: Bytes, target: Bytes) -> Bytes:
        """Return the plain body. An uncompressed one is decrypted into ``target``."""
        if not steps.encrypt:
            return frame[steps.header_bytes :]
        nbytes = len(frame) - steps.header_bytes - TAG_BYTES
        if nbytes > len(target):
            raise damaged("it is longer than its header says")
        body = _intermediates.take(_COMPRESSED, nbytes) if steps.compress else target[:nbytes]
        try:
            if self.cipher is None:
                raise ForeignKeyError(f"a block is encrypted, but {_NO_KEYS}")
            self.cipher.decrypt(steps.encrypt, key, frame, body)
        except (ConfigError, StorageError) as error:
            self._missing.note_failure(data_key_id(key, frame), error.cause)
            raise
        return body


def _without_checksum(steps: _ReadySteps, frame: Bytes) -> Bytes:
    end, digest = len(frame) - steps.digest_bytes, np.empty(steps.digest_bytes, np.uint8)
    run_steps(steps.checksum, frame[:end], digest)
    if digest.tobytes() != frame[end:].tobytes():
        raise damaged("its checksum is wrong")
    return frame[:end]


class Pipelines:
    """An agent's pipelines. A wrong master key or a bad key file raises ``ConfigError`` here."""

    def __init__(
        self,
        config: OffloadConfig,
        nvme_directories: str = "",
        cold_steps: Mapping[str, str] | None = None,
        tenant_steps: Mapping[str, str] | None = None,
    ) -> None:
        """``tenant_steps`` has each tenant's pipeline, ``cold_steps`` its step for cold blocks."""
        self._tenant_steps = tenant_steps or {}
        self.customs = CustomSteps(config.steps, self._tenant_steps.values())
        self._config, self.needed_keys = config, NeededKeys(nvme_directories)
        self.tables, self.cold_steps = TablesDirectory(config.tables_directory), cold_steps or {}
        self.on_use: dict[str, Callable[[bytes], None]] = {}
        """By an entry of ``cold_steps``, the function that is told of its blocks' uses."""
        self._ciphers: TenantCiphers | None = None
        self._refusal = 0.0, ""
        """The end of the condition, and its cause."""
        if config.key_directory:
            # An agent without keys does not pay for importing the library.
            from dpu_agent.offload import open_ciphers

            self._ciphers = open_ciphers.TenantCiphers(config, self.needed_keys)
            if self.needed_keys.has_earlier_blocks:
                _log.warning(
                    "%s may hold blocks in plain text, from before their tenant was encrypted; "
                    "empty the directories to be rid of them",
                    nvme_directories,
                )
        else:
            self.needed_keys.require_none()
        self.key_directory = self._ciphers.directory if self._ciphers else None

    def for_session(
        self, namespace: Namespace, asked: str, layout: CacheLayout | None = None
    ) -> Pipeline:
        """Merge the agent's steps with those that a host asks for, or raise ``ConfigError``."""
        tenant, config = namespace.name, self._config
        # All entries count, so that one for a namespace cannot end its tenant's encryption.
        entries = (self._tenant_steps.get(name, "") for name in names_of(tenant))
        chosen = _merged(*entries, config.pipeline, asked)
        has_elements = QUANTISE in chosen and not is_custom(chosen[QUANTISE])
        dtype, group = _elements(namespace) if has_elements else (Recipe().dtype, 0)
        cipher = self._ciphers.of(tenant) if self._ciphers else None
        cold, calibration = next((e for e in names_of(tenant) if e in self.cold_steps), ""), None
        try:
            if calibrated := calibrated_step(chosen.get(QUANTISE, "")):
                chosen[QUANTISE], group = calibrated
                named = filter(None, (calibrated[0], self.cold_steps.get(cold)))
                steps = [each.partition(":")[0] for each in named]
                calibration = self._calibration(steps, namespace, layout)
            recipe = Recipe(**chosen, dtype=dtype, group=group)
            missing = self.needed_keys.missing
            customs = self.customs, names_of(tenant)[-1]
            pipeline = Pipeline(recipe, cipher, self.tables, calibration, missing, *customs)
            pipeline.note_use = self.on_use.get(cold, pipeline.note_use)
            pipeline.bound(namespace.block_bytes)
            if ENCRYPT in chosen:
                if cipher is None:
                    raise ConfigError(f"the pipeline encrypts, but {_NO_KEYS}")
                self._prepare(cipher, chosen[ENCRYPT])
        except (CodecError, StorageError) as error:
            raise ConfigError(f"the pipeline of {tenant!r} is unusable: {error}") from error
        return pipeline

    def _calibration(
        self, steps: list[str], namespace: Namespace, layout: CacheLayout | None
    ) -> Calibration:
        if layout is None:
            raise ConfigError(
                f"the step {steps[0]} of {namespace.name!r} needs the blocks' layout; name it in "
                f"the pipeline of vLLM's connector or PromptCache, or set DriverConfig.cache_layout"
            )
        if namespace.block_bytes not in (0, layout.block_bytes):
            raise ConfigError(
                f"the layout has blocks of {layout.block_bytes} bytes, and the namespace of "
                f"{namespace.block_bytes}; describe the same blocks in both"
            )
        return Calibration(self.tables.choose(steps, layout), layout)

    def recoded(self, key: bytes, frame: Bytes, step: str) -> Bytes | None:
        """Return a frame with a stronger calibrated step; None unless it has a weaker one."""
        recipe, wanted = recipe_of(key, frame), calibrated_step(step)
        if not (recipe and recipe.is_calibrated and wanted):
            return None
        if nominal_bits(recipe.quantise, recipe.group) <= nominal_bits(*wanted):
            return None
        namespace = self.needed_keys.namespace_of(data_key_id(key, frame))
        cipher = self._ciphers.of(namespace) if namespace and self._ciphers else None
        block = np.empty(plain_length(frame), np.uint8)
        past, calibration = Pipeline(Recipe(), cipher, self.tables).undo(key, frame, block)
        if calibration is None or past.passes >= MAX_LOSSY_PASSES:
            return None
        recipe = replace(recipe, quantise=wanted[0], group=wanted[1])
        pipeline = Pipeline(recipe, cipher, self.tables, calibration)
        out = np.empty(pipeline.bound(len(block)), np.uint8)
        nbytes = pipeline.encode(key, block, out, past)
        return out[:nbytes] if nbytes < len(frame) else None

    def _prepare(self, cipher: TenantCipher, algorithm: str) -> None:
        try:
            cipher.prepare(algorithm)
        except (ConfigError, StorageError) as error:
            self._refusal = time.monotonic() + _REFUSAL_SHOWN_S, error.cause
            raise
        self._refusal = 0.0, ""

    def causes(self) -> dict[str, str]:
        """Return the conditions of the keys, the tables and the custom steps."""
        until_s, cause = self._refusal
        refused = {"keys_refused": cause} if time.monotonic() < until_s else {}
        full = self._ciphers.customers.causes() if self._ciphers else {}
        of_steps = self.tables.causes() | self.customs.causes()
        return (self.needed_keys.causes() or refused) | of_steps | full


def _merged(*texts: str) -> dict[str, str]:
    """Choose each kind's strongest algorithm, and among equals that of the earliest text."""
    chosen: dict[str, str] = {}
    for text in texts:
        for kind, name in parse_pipeline(text).items():
            chosen[kind] = max(chosen.get(kind, name), name, key=lambda n: _STRENGTH.get(n, 0))
    return chosen


def _elements(namespace: Namespace) -> tuple[str, int]:
    """Return the dtype and the group for quantising a namespace's blocks."""
    if not (dtype := quantisable_type(namespace.kv_dtype)):
        raise ConfigError(
            f"namespace {namespace.name!r} has kv_dtype {namespace.kv_dtype!r}, which cannot be "
            f"quantised; set it to bfloat16 or float16, or remove the lossy step"
        )
    return dtype, namespace.head_dim or _DEFAULT_GROUP
