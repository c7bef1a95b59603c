"""Two transport engines with a BlueField's engines, and mkeys that a model describes."""

from __future__ import annotations

import ctypes
from collections.abc import Sequence
from typing import Any, NamedTuple

import numpy as np

from emulator.engines import state
from emulator.engines.keys import PLAINTEXT
from emulator.engines.nic_engines import NicEngines
from emulator.engines.state import MkeyFlags, Refusal, Setter, Signature
from emulator.roce.state import MAX_INLINE_BYTES
from kvlane.transport.verbs.enums import WcStatus, WrOpcode
from tests.support.roce.mkey_model import Mismatch, MkeyModel
from tests.support.roce.roce_pair import ALL_ACCESS, Pair, Port, Region
from tests.support.roce.roce_work import Element, post, statuses, work

KEY = bytes(range(64))
"""A data key and a tweak key."""


class Entry(NamedTuple):
    """An entry of a layout."""

    region: Region
    offset: int
    nbytes: int
    skip: int = 0


class EnginePort(Port):
    """A port with engines."""

    def equip(self) -> None:
        """Add the engines."""
        self.engines = NicEngines(self.engine, PLAINTEXT)


class EnginePair(Pair):
    """Two connected ports with engines."""

    PORT = EnginePort
    a: EnginePort
    b: EnginePort

    def finish(self, port: Port, *works: Any) -> list[WcStatus]:
        """Post requests and run; return the statuses of the port's completions."""
        post(port, *works)
        self.run()
        return statuses(port.poll())

    def mkey(self, port: EnginePort, model: MkeyModel, memory: bytes) -> Mkey:
        """Return a configured mkey over one new region with these bytes."""
        mkey = Mkey.over(port, model, memory)
        assert self.finish(port, mkey.configuration()) == [WcStatus.SUCCESS]
        return mkey


def _signed(word: int) -> int:
    return (word + 2**63) % 2**64 - 2**63


class Mkey:
    """An mkey of a port, with the layout that its configurations give it."""

    def __init__(
        self,
        port: EnginePort,
        model: MkeyModel,
        entries: Sequence[Entry],
        repeats: int = 1,
        flags: int = 0,
    ) -> None:
        self.port, self.model, self.entries, self.repeats = port, model, entries, repeats
        flags |= MkeyFlags.INDIRECT | MkeyFlags.BLOCK_SIGNATURE
        self.key = port.engines.create_mkey(1, flags | MkeyFlags.CRYPTO * bool(model.cipher))
        self.dek = 0
        if model.cipher:
            self.dek = port.engines.deks.create(1, model.cipher.key, has_tag=False, login=None)
        self._settings: list[Any] = []

    @classmethod
    def over(cls, port: EnginePort, model: MkeyModel, memory: bytes, flags: int = 0) -> Mkey:
        """Return an mkey that is not configured yet, for one new region with these bytes."""
        mkey = cls(port, model, [Entry(port.region(len(memory)), 0, len(memory))], flags=flags)
        mkey.write(memory)
        return mkey

    def configuration(self, **changes: Any) -> Any:
        """Return a request that sets everything; ``changes`` replace fields of its settings."""
        self._settings.append(room := np.zeros(MAX_INLINE_BYTES, np.uint8))
        settings = room[: state.MKEY_SETTINGS.itemsize].view(state.MKEY_SETTINGS)
        for name, value in (self._values() | changes).items():
            settings[name] = value
        elements = [(e.region.addr + e.offset, e.nbytes, e.region.key) for e in self.entries]
        if not settings["setters"][0] & Setter.LAYOUT:
            elements = []
        return work(WrOpcode.CONFIGURE_MKEY, elements, mw_key=self.key, settings=room.ctypes.data)

    def _values(self) -> dict[str, Any]:
        model, skips = self.model, [entry.skip for entry in self.entries]
        domains = (model.memory, model.wire)
        values: dict[str, Any] = {
            "setters": Setter.ACCESS | Setter.LAYOUT | Setter.SIGNATURE,
            "access": ALL_ACCESS,
            "repeats": self.repeats,
            "skips": skips + [0] * (state.MAX_ENTRIES - len(skips)),
            "check_mask": model.check_mask,
            "copy_mask": state.AUTOMATIC_COPY if model.copy_mask is None else model.copy_mask,
            "signature": [Signature[fields.kind] if fields else 0 for fields in domains],
            "dif_flags": [fields.flags if fields else 0 for fields in domains],
        }
        for name in "block_bytes", "has_seed", "app_tag", "ref_tag":
            values[name] = [getattr(fields, name, 0) for fields in domains]
        if cipher := model.cipher:
            values["setters"] |= Setter.CRYPTO
            values |= {
                "dek": self.dek,
                "unit_bytes": cipher.unit_bytes,
                "tweak_low": _signed(cipher.tweak),
                "tweak_high": _signed(cipher.tweak >> 64),
                "encrypts_on_tx": cipher.encrypts_on_tx,
                "signs_first": cipher.signs_first,
            }
        return values

    def _pieces(self) -> list[Any]:
        return [
            entry.region.data[entry.offset + turn * (entry.nbytes + entry.skip) :][: entry.nbytes]
            for turn in range(self.repeats)
            for entry in self.entries
        ]

    def read(self) -> bytes:
        """Return the bytes of the layout."""
        return b"".join(piece.tobytes() for piece in self._pieces())

    def write(self, memory: bytes) -> None:
        """Fill the layout."""
        left = np.frombuffer(memory, np.uint8)
        for piece in self._pieces():
            piece[:], left = left[: len(piece)], left[len(piece) :]
        assert not len(left)

    def part(self, position: int, length: int) -> Element:
        """Return an SGE within the mkey."""
        return position, length, self.key

    def at(self, position: int = 0) -> dict[str, int]:
        """Return the fields by which a peer names a position."""
        return {"remote_addr": position, "rkey": self.key}

    def check(self) -> Mismatch | None:
        """Return the first wrong field since the last call."""
        part, *values = self.port.engines.check_mkey(self.key)
        return Mismatch(part.name, *values) if part else None

    @property
    def refusal(self) -> Refusal:
        """The reason for which the latest use has failed."""
        address = int(self.port.engine.regions.find(self.key).mkey)
        record = np.frombuffer(ctypes.string_at(address, state.MKEY.itemsize), state.MKEY)
        return Refusal(int(record["refusal"][0]))
