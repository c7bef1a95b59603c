"""The transfers whose result NVIDIA's manual fixes. Each byte is compared with software's.

A row is one of the table in mlx5dv_wr_set_mkey_crypto(3). Memory has enc(data) in row F,
enc(data, field) in row H, and enc(data), field in row J.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from itertools import product

from kvlane_tools.diagnosis.engines import abi
from kvlane_tools.diagnosis.engines.loopback import SUCCESS, Loopback, Outcome
from kvlane_tools.diagnosis.engines.software import (
    BLOCK_BYTES,
    KINDS,
    Cipher,
    Kind,
    Settings,
    Signature,
    sample,
)

UNITS = 3
_LARGE_UNIT_BYTES, _SIGNED_UNIT_BYTES = 4096, 520


@dataclass(frozen=True, slots=True)
class Offer:
    """What can be tested on a card."""

    kinds: tuple[Kind, ...]
    cipher_units: int
    """The units in each memory key with a cipher: 0, 1 or ``UNITS``."""
    limit: str = ""
    """The part of its cipher that cannot be tested, and the reason."""


def offer_of(found: abi.Mlx5dvContext) -> Offer:
    """Read a card's capabilities."""
    kinds = tuple(kind for kind in KINDS if _is_offered(kind, found.sig_caps))
    crypto = found.crypto_caps
    if not crypto.crypto_engines:
        return Offer(kinds, 0)
    if crypto.wrapped_import_method & abi.MLX5DV_CRYPTO_WRAPPED_IMPORT_METHOD_CAP_AES_XTS:
        return Offer(kinds, 0, "AES-XTS, since the card takes only wrapped keys")
    if crypto.crypto_engines & abi.MLX5DV_CRYPTO_ENGINES_CAP_AES_XTS_MULTI_BLOCK:
        return Offer(kinds, UNITS)
    # libmlx5 counts the field of row J towards the one unit.
    return Offer(kinds, 1, "row J and later tweaks, since the card takes one unit in a memory key")


def _is_offered(kind: Kind, caps: abi.Mlx5dvSigCaps) -> bool:
    sig_type = abi.MLX5DV_SIG_TYPE_T10DIF if kind.is_dif else abi.MLX5DV_SIG_TYPE_CRC
    codes = caps.t10dif_bg if kind.is_dif else caps.crc_type
    has_size = caps.block_size >> abi.MLX5DV_BLOCK_SIZE_512
    return bool(has_size & caps.block_prot >> sig_type & codes >> kind.code & 1)


@dataclass(frozen=True, slots=True)
class Trial:
    """Some settings, and the length of the data without fields."""

    name: str
    settings: Settings
    nbytes: int = UNITS * BLOCK_BYTES


def trials_of(offer: Offer) -> Iterator[Trial]:
    """Yield each signature alone, and then the rows."""
    for kind, has_seed, is_on_wire in product(offer.kinds, (False, True), (False, True)):
        place, seed = "on the wire" if is_on_wire else "in memory", "ones" if has_seed else "0"
        signature = Signature(kind, has_seed, is_on_wire)
        yield Trial(f"{kind.name} {place} with seed {seed}", Settings(signature=signature))
    if not (units := offer.cipher_units):
        return
    for nbytes in BLOCK_BYTES, _LARGE_UNIT_BYTES:
        yield Trial(f"row F with units of {nbytes}", Settings(Cipher(nbytes)), units * nbytes)
    for kind in offer.kinds:
        if BLOCK_BYTES + kind.field_bytes == _SIGNED_UNIT_BYTES:  # there is no unit of 516
            settings = Settings(Cipher(_SIGNED_UNIT_BYTES, covers_fields=True), Signature(kind))
            yield Trial(f"row H with {kind.name}", settings, units * BLOCK_BYTES)
        if units > 1:
            yield Trial(f"row J with {kind.name}", Settings(Cipher(), Signature(kind)))


def try_seed(loopback: Loopback, kind: Kind) -> tuple[bool, str]:
    """Return whether a seed of 0 gives the fields of a seed of all ones, and any other fault."""
    data, signature = sample(UNITS * BLOCK_BYTES), Signature(kind)
    own, other = signature.signed(data), Signature(kind, has_seed=True).signed(data)
    outcome = loopback.receive(Settings(signature=signature), data, len(own))
    is_inverted = outcome.arrived == other != own
    return is_inverted, fault_of(outcome, other if is_inverted else own)


def asked(settings: Settings, inverted: list[Kind]) -> Settings:
    """Return the settings that give the same bytes on a card that inverts some kinds' seeds."""
    if (signature := settings.signature) and signature.kind in inverted:
        return replace(settings, signature=replace(signature, has_seed=not signature.has_seed))
    return settings


def faults_of(loopback: Loopback, trial: Trial, inverted: list[Kind]) -> Iterator[str]:
    """Run a trial in both directions, and yield what is wrong."""
    data, settings = sample(trial.nbytes), asked(trial.settings, inverted)
    memory, wire = trial.settings.in_memory(data), trial.settings.on_wire(data)
    if fault := fault_of(loopback.send(settings, memory, len(wire)), wire):
        yield f"{trial.name}, out of memory: {fault}"
    if fault := fault_of(loopback.receive(settings, wire, len(memory)), memory):
        yield f"{trial.name}, into memory: {fault}"


def fault_of(outcome: Outcome, right: bytes) -> str:
    """Return what is wrong with a transfer of good data, or an empty text."""
    if outcome.status != SUCCESS:
        return f"it ends with {outcome.status}"
    if wrong := [at for at, byte in enumerate(right) if outcome.arrived[at] != byte]:
        return f"{len(wrong):,} of {len(right):,} bytes differ, the first at {wrong[0]:,}"
    if outcome.error.err_type != abi.MLX5DV_MKEY_NO_ERR:
        return f"a right field is reported as wrong, at offset {outcome.error.offset:,}"
    return ""


@dataclass(frozen=True, slots=True)
class WrongField:
    """A transfer whose last block has a wrong guard, and the card's report of it."""

    kind: Kind
    computed: bytes
    stored: bytes
    error: abi.Mlx5dvMkeyErr
    has_arrived: bool
    """Whether the data came whole, as it must in spite of the guard."""

    @property
    def is_noticed(self) -> bool:
        """Whether the card has blamed a guard."""
        return bool(self.error.err_type == abi.MLX5DV_MKEY_SIG_BLOCK_BAD_GUARD)


def send_wrong_field(loopback: Loopback, kind: Kind, inverted: list[Kind]) -> WrongField:
    """Send signed blocks out of memory, with one bit of the last guard flipped."""
    data, signature = sample(UNITS * BLOCK_BYTES), Signature(kind)
    memory = bytearray(signature.signed(data))
    memory[-kind.field_bytes] ^= 1
    stored = bytes(memory[-kind.field_bytes :][: kind.guard_bytes])
    settings = asked(Settings(signature=signature), inverted)
    outcome = loopback.send(settings, bytes(memory), len(data))
    computed = signature.guard(data[-BLOCK_BYTES:])
    return WrongField(kind, computed, stored, outcome.error, outcome.arrived == data)
