"""One rank's scheduler, with SGLang's own methods for queueing, pausing and flushing.

The modules around them need a server's dependencies, and are mocks. The radix tree and the
batches need a GPU, and have stand-ins.
"""

from __future__ import annotations

import re
import sys
from enum import Enum
from importlib.util import find_spec, module_from_spec, spec_from_file_location
from pathlib import Path
from types import ModuleType, SimpleNamespace
from unittest.mock import MagicMock

import pytest

from host_driver.integrations.private_parts.sglang import SglangPart
from host_driver.integrations.sglang import weights
from kvlane.errors import PermissionDeniedError
from tests.engines.sglang.host_pools import PAGE, host_pool
from tests.engines.sglang.storages import attach

PATIENT = {"deadline_ms": 60_000}
PARALLEL = SimpleNamespace(pp_size=1)
AbortReq = SimpleNamespace
Mode = Enum("Mode", "NULL PREFILL DECODE")

_SOURCES = Path(find_spec("sglang").origin).parent.parent
_MANAGERS = _SOURCES / "sglang/srt/managers"


class _Mocks(ModuleType):
    """A module of mocks, but for the base classes."""

    def __getattr__(self, name):
        if name.startswith("__"):
            raise AttributeError(name)
        return type(name, (), {}) if "Mixin" in name or name == "BasePrefixCache" else MagicMock()


def _imported(file):
    """Import one file of SGLang, with mocks for its other modules and for absent packages."""
    names = re.findall(r"^\s*(?:from|import) (sglang[\w.]*|setproctitle)", file.read_text(), re.M)
    spec = spec_from_file_location(f"sglang_{file.stem}", file)
    module = module_from_spec(spec)
    with pytest.MonkeyPatch.context() as patch:
        for name, each in {spec.name: module, **{name: _Mocks(name) for name in names}}.items():
            patch.setitem(sys.modules, name, each)
        patch.setattr("msgspec.msgpack.Decoder", MagicMock())  # it takes no mock for a type
        spec.loader.exec_module(module)
    return module


_FILES = {
    name: _imported(_SOURCES / f"{name.replace('.', '/')}.py")
    for name in dict.fromkeys(part.module_name for part in SglangPart)
}
"""SGLang's own code for each module that has a private part."""
_REAL = _FILES[SglangPart.SCHEDULER.module_name]
_Flusher = _FILES[SglangPart.PROBE.module_name].SchedulerFlushWrapper
vars(_REAL).update(
    DisaggregationMode=Mode,
    get_parallel=lambda: PARALLEL,
    get_schedule=lambda: SimpleNamespace(launches_before_result=False),
    get_exec=lambda: SimpleNamespace(moe=SimpleNamespace(elastic_ep_backend=None)),
    retract_all=lambda **_: [],
    move=lambda requests, queue: queue.extend(requests),
)


def install_files(monkeypatch):
    """Make this process a server's, with SGLang's own code for all of kvlane's private parts."""
    for name, module in _FILES.items():
        monkeypatch.setitem(sys.modules, name, module)
        monkeypatch.setitem(sys.modules, module.__name__, module)  # where its source is sought
    monkeypatch.setattr(weights, "_wrap_updater", lambda: None)  # nothing would undo it


def install(monkeypatch):
    """Do the same, but with stand-ins for the messages."""
    install_files(monkeypatch)
    names = "AbortReq", "PauseGenerationReqInput", "ContinueGenerationReqInput"
    messages = SimpleNamespace(**dict.fromkeys(names, SimpleNamespace))
    messages.ClearHiCacheReqOutput = ClearHiCacheReqOutput
    monkeypatch.setitem(sys.modules, SglangPart.ABORT.module_name, messages)
    monkeypatch.setattr("sglang.srt.runtime_context.get_parallel", lambda: PARALLEL)


class BasePrefixCache(_FILES[SglangPart.TREE.module_name].BasePrefixCache):
    resets = polls_to_back_up = 0
    ongoing_write_through = ongoing_load_back = ()
    enable_storage = True

    def __init__(self):
        self.ongoing_prefetch = set()

    @property
    def ongoing_backup(self):
        return range(self.polls_to_back_up)

    def transfers_in_flight(self):
        return bool(self.ongoing_prefetch or self.ongoing_backup)

    def wait_fenced_writes(self):
        pass

    def check_hicache_events(self):
        self.polls_to_back_up = max(0, self.polls_to_back_up - 1)

    def finish(self, handle, _outcome):
        self.ongoing_prefetch.discard(handle)

    def reset(self):
        self.resets += 1

    def clear_storage_backend(self):
        try:
            self.storage.clear()
        except PermissionDeniedError:
            return False
        return True


BasePrefixCache.__abstractmethods__ = frozenset()


class ClearHiCacheReqOutput:
    success = True


class _Batch:
    def __init__(self):
        self.reqs = []

    def is_empty(self):
        return not self.reqs

    def filter_batch(self, keep_indices):
        self.reqs = [self.reqs[index] for index in keep_indices]


class _Grammars:
    grammar_queue = ()

    def has_waiting_grammars(self):
        return bool(self.grammar_queue)

    def clear(self):
        pass


def _request(name):
    fields = {"beam_group": None, "input_embeds": None, "finished": lambda: False}
    return MagicMock(rid=name, cache_request_handle=name, kv=MagicMock(holds_kv=False), **fields)


class Scheduler(_REAL.Scheduler):
    disaggregation_mode, enable_hierarchical_cache = Mode.NULL, True
    last_batch = chunked_req = dllm_config = max_queued_requests = uocr_runtime = None
    decode_offload_manager = hisparse_coordinator = deferred_responses = _pause_started_at = None
    disagg_prefill_bootstrap_queue = SimpleNamespace(queue=(), room_waiters=())
    disagg_decode_prealloc_queue = disagg_decode_transfer_queue = MagicMock(request_lists=dict)
    chunked_reqs = prefill_launched_reqs = running_reqs = disagg_prefill_transfer_queue = ()
    _engine_paused = enable_overlap = enable_overlap_mlx = enable_hisparse = enable_pdmux = False
    enable_unified_cache_external_linker = False

    def __init__(self, target, extra=PATIENT):
        self.running_batch, self.waiting_queue, self.grammar_manager = _Batch(), [], _Grammars()
        self.dllm_manager = SimpleNamespace(any_staging_reqs=lambda: False, waiting_queue=())
        self.request_receiver = SimpleNamespace(has_pending=lambda: False)
        files = _MANAGERS.rglob("pause_state.py")
        self.pause_state = next((_imported(file).PauseState() for file in files), None)
        self.flush_wrapper = _Flusher(
            flush_cache=self.flush_cache, is_fully_idle=self.is_fully_idle, send_output=None
        )
        self.tree_cache = tree = BasePrefixCache()
        self.storage = tree.storage = attach(target, pool := host_pool(), extra)
        self.slots = pool.alloc(PAGE)
        del tree

    def __getattr__(self, name):
        """Metrics, allocators and other parts that a flush only notifies."""
        if name.startswith("__"):
            raise AttributeError(name)
        return MagicMock()

    def _set_or_validate_priority(self, _request):
        return True

    def _poll_timeout_aborts(self):
        return []

    def _prefetch_kvcache(self, request):
        self.tree_cache.ongoing_prefetch.add(request.cache_request_handle)

    def process_input_requests(self, requests):
        pass

    def send_control_output(self, output, request):
        self.answer = output

    def run(self, *names):
        self.running_batch.reqs += map(_request, names)

    def wait(self, name):
        self._add_request_to_queue(_request(name))

    def key_of_new_request(self, extra_key=None):
        request = SimpleNamespace(extra_key=extra_key)
        self._maybe_namespace_elastic_radix_cache(request)
        return request.extra_key

    def clears(self):
        self.tree_cache.clear_storage_backend()
        self.send_control_output(ClearHiCacheReqOutput(), None)
        return self.answer.success

    def stores(self, hashes):
        return all(self.storage.batch_set_v1(hashes, self.slots))
