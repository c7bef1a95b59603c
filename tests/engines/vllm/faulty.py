"""The connector and the tier with faults, which a file switches while the engine runs.

- ``zero``: loads put zeros into windows and states.
- ``evict``: the agent loses a load's last block after the lookup.
- ``slow``: a load through the connector takes five seconds.
- ``squeeze``: the cache has no free block until a request is preempted.
"""

from __future__ import annotations

import os
import time
from pathlib import Path

import numpy as np
from vllm.distributed.kv_transfer.kv_connector.v1.offloading_connector import OffloadingConnector
from vllm.v1.kv_offload.base import OffloadingWorker, TransferResult
from vllm.v1.kv_offload.cpu import shared_offload_region
from vllm.v1.kv_offload.tiering.spec import TieringOffloadingSpec

from host_driver.integrations.vllm import KvlaneConnector, KvlaneTier
from host_driver.integrations.vllm.protocol.groups import FULL, groups_of
from kvlane.keys import adopted_key
from tests.engines.vllm.engines import FAULT_FILE

_squeezed = []
_kinds = []


def has_fault(name):
    path = Path(os.environ[FAULT_FILE])
    return path.exists() and name in path.read_text().split()


def squeeze(pool, output):
    """Take all free blocks once all requests decode; give them back after a preemption."""
    counts = list(output.num_scheduled_tokens.values())
    is_due = has_fault("squeeze") and len(counts) == 3 and max(counts) == 1
    if is_due or _squeezed:
        _squeezed.extend(pool.get_new_blocks(pool.get_num_free_blocks()))
    if _squeezed and output.preempted_req_ids:
        pool.free_blocks(_squeezed)
        _squeezed.clear()
        path = Path(os.environ[FAULT_FILE])
        path.write_text(path.read_text().replace("squeeze", ""))


class FaultyConnector(KvlaneConnector):
    def register_kv_caches(self, kv_caches):
        super().register_kv_caches(kv_caches)
        staged = self._worker.loads._staged
        keys = staged.keys
        staged.keys = lambda *told: time.sleep(5 * has_fault("slow")) or keys(*told)
        for group, cache in zip(self._groups.each, staged.caches, strict=True):
            if group.kind != FULL:
                cache.scatter = lambda rows, ids, scatter=cache.scatter: scatter(
                    np.zeros_like(rows) if has_fault("zero") else rows, ids
                )

    def start_load_kv(self, forward_context, **kwargs):
        loads = self._get_connector_metadata().plan.loads
        if loads and has_fault("evict"):
            keys = [adopted_key(self._rank.roots[0], loads[-1].names[-1])]
            self._worker._link.call(lambda dpu: dpu.delete(keys), None)
        super().start_load_kv(forward_context, **kwargs)

    def build_connector_meta(self, scheduler_output):
        squeeze(self._kv_cache_manager.block_pool, scheduler_output)
        return super().build_connector_meta(scheduler_output)


class FaultyTier(KvlaneTier):
    def submit_load(self, job_metadata):
        if has_fault("evict"):
            keys = self._jobs._keys(list(job_metadata.keys)[-1:])
            self._jobs._link.call(lambda dpu: dpu.delete(keys), None)
        super().submit_load(job_metadata)

    def drain_jobs(self):
        """Keep the stored blocks findable, so that a reset empties only vLLM's own caches."""
        self._jobs.wait_for_jobs()


class SqueezedOffloading(OffloadingConnector):
    def __init__(self, vllm_config, role, kv_cache_config):
        super().__init__(vllm_config, role, kv_cache_config)
        _kinds[:] = [group.kind for group in groups_of(vllm_config, kv_cache_config).each]

    def build_connector_meta(self, scheduler_output):
        squeeze(self._kv_cache_manager.block_pool, scheduler_output)
        return super().build_connector_meta(scheduler_output)


class CpuCopies(OffloadingWorker):
    """Copies between the engine's cache and its CPU cache, which vLLM does only for a GPU."""

    def __init__(self, caches, region):
        self._pairs = [
            (each.tensor, region.create_next_worker_view(each.page_size_bytes))
            for each in caches.tensors
        ]
        self._region, self._ended = region, []
        self._first_pages = [self._pairs[refs[0].tensor_idx][0] for refs in caches.group_data_refs]

    def _blocks(self, spec):
        """Return the block ids, and their count in each group. vLLM 0.36 gives addresses."""
        if hasattr(spec, "block_ids"):
            return spec.block_ids, spec.group_sizes
        counts, ids = spec.group_block_counts, []
        parts = np.split(spec.ptrs, np.cumsum(np.multiply(counts, spec.group_data_ref_counts)))
        for pages, addresses, count in zip(self._first_pages, parts, counts, strict=False):
            ids += ((addresses[:count] - pages.data_ptr()) // pages.stride(0)).tolist()
        return np.array(ids, int), counts

    def submit_store(self, job_id, src_spec, dst_spec):
        for pages, rows in self._pairs:
            rows[dst_spec.chunk_ids.tolist()] = pages[self._blocks(src_spec)[0].tolist()]
        self._ended.append(TransferResult(job_id, success=True))
        return True

    def submit_load(self, job_id, src_spec, dst_spec, expedited=False):
        block_ids, counts = self._blocks(dst_spec)
        is_tail = np.repeat([kind != FULL for kind in _kinds], counts)
        for pages, rows in self._pairs:
            pages[block_ids.tolist()] = rows[src_spec.chunk_ids.tolist()]
            if has_fault("zero"):
                pages[block_ids[is_tail].tolist()] = 0
        self._ended.append(TransferResult(job_id, success=True))
        return True

    def get_finished(self):
        ended, self._ended = self._ended, []
        return ended

    def wait(self, job_ids):
        """Each copy has ended when its call returns."""

    make_compute_wait = wait

    def shutdown(self):
        self._pairs = []
        self._region.cleanup()


class CpuTiering(TieringOffloadingSpec):
    def get_worker(self, kv_caches):
        segments = getattr(shared_offload_region, "REGION_SEGMENTS", None)  # from vLLM 0.36 on
        region = shared_offload_region.SharedOffloadRegion(
            engine_id=self._engine_id,
            num_chunks=self.num_chunks,
            rank=self.config.parallel.rank,
            kv_bytes_per_chunk=self.kv_bytes_per_chunk,
            cpu_page_size=self.cpu_page_size_per_worker,
            **({"num_segments": segments} if segments else {}),
        )
        return CpuCopies(kv_caches, region)
