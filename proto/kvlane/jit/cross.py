"""Compile the entries of the wheel for aarch64, on a machine of either architecture.

Under qemu the compiler would need half an hour, so LLVM emits for Arm where it runs at full speed.
"""

from __future__ import annotations

import gc
import json
import multiprocessing
import platform
from concurrent.futures import ProcessPoolExecutor
from functools import partial
from pathlib import Path

from numba.core.codegen import JITCPUCodegen
from numba.core.compiler_lock import global_compiler_lock

from kvlane.errors import ConfigError
from kvlane.jit import catalogue, folder, shipped
from kvlane.jit.dispatch import SUFFIX
from kvlane.jit.origin import digest_of, origin
from kvlane.jit.target import TARGET
from kvlane.system.processors import usable_processors

ARM = "aarch64"
_MOST_WORKERS = 4


def compile_for_arm() -> Path:
    """Return a cached folder with the content of the wheel's ``shipped.FOLDER``."""
    compiled = folder.CACHE_DIR / f"{ARM}-{digest_of(Path(__file__).read_bytes())}"
    (compiled / shipped.TUNED[ARM].name).mkdir(parents=True, exist_ok=True)
    facts = {name: fact.replace(platform.machine(), ARM) for name, fact in origin().items()}
    (compiled / shipped.ORIGIN_FILE).write_text(json.dumps(facts, indent=1))
    workers = min(usable_processors(), _MOST_WORKERS)
    with ProcessPoolExecutor(workers, multiprocessing.get_context("spawn")) as pool:
        list(pool.map(partial(_compile_set, compiled), catalogue.sets()))
    return compiled


def _compile_set(compiled: Path, name: str) -> None:
    gc.disable()  # the compiler keeps most of its objects
    # numba compiles its helpers for this machine, whose backend would rewrite their IR in place.
    JITCPUCodegen._add_module = lambda codegen, module: codegen._engine.add_module(module.clone())
    tuned = shipped.TUNED[ARM].name
    for processor, place in (shipped.BASELINES[ARM].name, compiled), (tuned, compiled / tuned):
        TARGET.choose(ARM, processor)
        for entry in map(catalogue.entry_of, catalogue.sets()[name]):
            path = place / f"{entry.key}{SUFFIX}"
            if path.exists():
                continue
            with global_compiler_lock:
                code = entry.kernel.linkable.machine_code(
                    entry.key, entry.arguments, entry.returns, by_address=entry.by_address
                )
            if code.holds_addresses:
                raise ConfigError(f"{entry.key} has an address compiled in; pass it instead")
            unfinished = compiled.with_name(f"{name}.part")
            unfinished.write_bytes(code.to_bytes())
            unfinished.replace(path)
