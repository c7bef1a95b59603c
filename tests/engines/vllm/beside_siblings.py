"""vLLM's own scheduler and ``MultiConnector``, with kvlane beside a connector whose loads fail."""

from __future__ import annotations

import pickle
import random
from types import SimpleNamespace

from vllm.distributed.kv_transfer.kv_connector.v1.base import KVConnectorBase_V1, SupportsHMA
from vllm.distributed.kv_transfer.kv_connector.v1.multi_connector import (
    MultiKVConnectorWorkerMetadata,
)

from host_driver.integrations.vllm.connector import KvlaneConnector, RankMetadata
from kvlane.namespace import Namespace
from tests.engines.vllm.engines import BLOCK_TOKENS, connector_options
from tests.engines.vllm.simulated_steps import WRONG, ConnectedEngine, SimulatedEngine
from tests.support.engines.vllm_requests import FakeLink


class OneGroupSibling(KVConnectorBase_V1):
    """Promises a request's ``sibling_tokens`` once. The engine below makes its loads."""

    def __init__(self, vllm_config, role, kv_cache_config):
        super().__init__(vllm_config, role, kv_cache_config)
        self.is_async = self._kv_transfer_config.kv_connector_extra_config["is_async"]
        self.loads = []
        self.handshakes = None

    def get_handshake_metadata(self):
        return "the sibling's"

    def set_xfer_handshake_metadata_pp_aware(self, metadata):
        self.handshakes = metadata

    def get_num_new_matched_tokens(self, request, num_computed_tokens):
        promised = (request.kv_transfer_params or {}).get("sibling_tokens", 0)
        tokens = max(promised - num_computed_tokens, 0)
        return tokens, self.is_async and tokens > 0

    def update_state_after_alloc(self, request, blocks, num_external_tokens):
        if num_external_tokens:
            end = request.kv_transfer_params.pop("sibling_tokens") // BLOCK_TOKENS
            positions = range(end - num_external_tokens // BLOCK_TOKENS, end)
            ids = {table[at]: at for table in blocks.get_block_ids() for at in positions}
            self.loads.append((request, ids))

    def build_connector_meta(self, *_):
        """Do nothing."""

    start_load_kv = wait_for_layer_load = save_kv_layer = wait_for_save = build_connector_meta


class Sibling(OneGroupSibling, SupportsHMA):
    def request_finished_all_groups(self, request, block_ids):
        return False, None


def kvlane(**settings):
    return connector_options("nowhere:1", **settings)["kv_transfer_config"]


def sibling(name="Sibling", *, is_async=True):
    return {
        "kv_connector": name,
        "kv_connector_module_path": __name__,
        "kv_role": "kv_both",
        "kv_connector_extra_config": {"is_async": is_async},
    }


def multi(*children):
    extra = {"connectors": list(children)}
    return {
        "kv_connector": "MultiConnector",
        "kv_role": "kv_both",
        "kv_connector_extra_config": extra,
    }


def leaves_of(connector):
    children = getattr(connector, "sub_connectors", ())
    return [leaf for child in children for leaf in leaves_of(child)] or [connector]


class MultiEngine(ConnectedEngine):
    """Its workers serve the first ``KvlaneConnector`` and the siblings above."""

    def __init__(self, model, transfer, rng=None, kinds=("FullAttention",), blocks=60, **options):
        options["kv_transfer_config"] = transfer
        SimulatedEngine.__init__(self, model, rng or random.Random(0), kinds, blocks, options)
        self.link = FakeLink()
        self._loads = []
        self._saves = []
        self.unreported_names = []
        parent = self.scheduler.connector
        self.children = leaves_of(parent)
        self.siblings = [each for each in self.children if isinstance(each, OneGroupSibling)]
        ours = [each for each in self.children if isinstance(each, KvlaneConnector)]
        for each in ours:
            each._connect = lambda _namespace, _layout: self.link
            each._rank = RankMetadata(Namespace(), [bytes(32)], [1] * len(kinds))
        handshake = pickle.loads(pickle.dumps(parent.get_handshake_metadata()))
        parent.set_xfer_handshake_metadata_pp_aware({(0, 0): handshake})
        self.kvlane = ours[0]
        self.kvlane._scheduler.lookups.clock_s = lambda: self.clock_s
        self._at = self.children.index(self.kvlane)
        self._groups = self.kvlane._groups
        parent._settings = SimpleNamespace(by_layer=False)  # the base class asks for it

    def _load(self, metadata, loss):
        outcome = super()._load(metadata.metadata[self._at], loss)
        for each in self.siblings:
            while each.loads and (not each.is_async or self._rng.random() < 0.5):
                request, positions = each.loads.pop()
                missing = self._fill(request, positions, loss)
                if each.is_async:
                    outcome.finished_recving = {
                        request.request_id,
                        *(outcome.finished_recving or ()),
                    }
                if self._groups.is_plain:
                    outcome.invalid_block_ids |= missing
                elif missing:
                    outcome.failed_recving = {request.request_id, *(outcome.failed_recving or ())}
        return outcome

    def _fill(self, request, positions, loss):
        """Make a sibling's load, and return the blocks that did not arrive."""
        right = list(self._blocks_of(request).values())
        missing = {block_id for block_id in positions if block_id and self._rng.random() < loss}
        for block_id, at in positions.items():
            self._cells[block_id] = (
                [WRONG] * BLOCK_TOKENS if block_id in missing else list(right[at])
            )
        return missing

    def _save(self, metadata, outcome):
        super()._save(metadata.metadata[self._at], outcome)
        reports = [None] * len(self.children)
        reports[self._at] = outcome.kv_connector_worker_meta
        outcome.kv_connector_worker_meta = MultiKVConnectorWorkerMetadata(tuple(reports))
