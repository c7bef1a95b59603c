"""Write the folder of compiled kernels that a wheel carries; ``shipped`` reads it."""

from __future__ import annotations

import json
import platform
import subprocess
import sys
from collections.abc import Iterable, Sequence
from dataclasses import replace
from pathlib import Path

from numba.core import serialize

from kvlane.errors import ConfigError
from kvlane.kernels import warm_ups
from kvlane.kernels.jit import catalogue, folder, shipped, target
from kvlane.kernels.jit.ahead import compile_sets
from kvlane.kernels.jit.machine_code import SUFFIX, MachineCode
from kvlane.kernels.jit.origin import origin

_SIMULATORS = (warm_ups.FABRIC, warm_ups.PLAN, warm_ups.VIRTUAL_REPLAY)


def common_sets() -> list[str]:
    """The sets that an installation compiles: all that an agent, a driver or a NIC may call."""
    return [name for name in catalogue.sets() if name not in _SIMULATORS]


def unloadable(sets: Iterable[str]) -> list[str]:
    """The sets with an entry that this process cannot take from the package."""

    def is_whole(name: str) -> bool:
        entries = map(catalogue.entry_of, catalogue.sets()[name])
        return name in shipped.sets() and all(shipped.code_of(each.shipped_key) for each in entries)

    return sorted(name for name in sets if not is_whole(name))


def ship(place: Path, architecture: str, sets: Sequence[str], *, tuned: bool = False) -> None:
    """Compile sets for an architecture's baseline into a new folder.

    ``tuned`` adds the subfolder for the architecture's newer processor, if it has one.
    """
    if architecture not in shipped.BASELINES:
        known = " or ".join(shipped.BASELINES)
        raise ConfigError(f"kernels have no baseline for {architecture}; build for {known}")
    places = {shipped.BASELINES[architecture].name: place}
    if tuned and (newer := shipped.TUNED.get(architecture)):
        places[newer.name] = place / newer.name
    for processor, own_place in places.items():
        # numba reads its processor when it is imported, so another process compiles.
        command = [sys.executable, "-P", "-m", __name__, str(own_place), *sets]
        environment = folder.child_environment() | _settings_for(architecture, processor)
        if subprocess.run(command, env=environment, check=False).returncode:
            raise ConfigError(f"the kernels for {processor} were not compiled; see the error above")


def _settings_for(architecture: str, processor: str) -> dict[str, str]:
    settings = {"NUMBA_DISABLE_JIT": "0"}
    if architecture != platform.machine():
        return settings | {target.VARIABLE: f"{architecture}:{processor}"}
    return settings | {"NUMBA_CPU_NAME": processor, "NUMBA_CPU_FEATURES": ""}


def portable(code: MachineCode) -> MachineCode:
    """The code as it is shipped; ``ConfigError`` if it might not fit another process or numba."""
    if code.holds_addresses:
        raise ConfigError(f"{code.symbol} has an address compiled in; pass it instead")
    numbas = {name for name in code.imports if "numba" in name.lower() or name.startswith("NRT")}
    if unchecked := sorted(numbas - shipped.NUMBA_FUNCTIONS):
        raise ConfigError(
            f"{code.symbol} calls {', '.join(unchecked)}, which may differ between releases of "
            "numba; compare the releases, and add it to NUMBA_FUNCTIONS"
        )
    if b"numba" in serialize.dumps(code.constants) or b"cloudpickle" in code.object_file:
        raise ConfigError(
            f"{code.symbol} holds an object of numba; return numbers and arrays, and raise only "
            "exceptions with constant arguments"
        )
    return replace(code, returns=None)


def _write(place: Path, sets: Sequence[str]) -> None:
    compile_sets(sets)
    symbols: dict[str, str] = {}
    codes: dict[str, MachineCode] = {}
    for name in sets:
        for entry in map(catalogue.entry_of, catalogue.sets()[name]):
            code = entry.machine_code()
            symbols[entry.shipped_key] = code.symbol
            codes |= code.with_callees()
    place.mkdir()
    for symbol, code in codes.items():
        (place / f"{symbol}{SUFFIX}").write_bytes(portable(code).to_bytes())
    (place / shipped.INDEX_FILE).write_text(json.dumps({"sets": sets, "symbols": symbols}))
    machine = target.TARGET.machine
    facts = {name: fact.replace(platform.machine(), machine) for name, fact in origin().items()}
    (place / shipped.ORIGIN_FILE).write_text(json.dumps(facts, indent=1))


if __name__ == "__main__":
    _write(Path(sys.argv[1]), sys.argv[2:])
