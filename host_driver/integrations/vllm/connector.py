"""``KvlaneConnector`` forwards vLLM's calls to the scheduler side or the worker side."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from copy import copy
from dataclasses import replace
from functools import partial
from typing import Any

import torch
import vllm
from vllm.distributed.kv_transfer.kv_connector.v1.base import (
    KVConnectorBase_V1,
    KVConnectorMetadata,
    KVConnectorRole,
    KVConnectorTransferResults,
    SupportsHMA,
)
from vllm.distributed.parallel_state import get_dcp_group, get_pcp_group, get_pp_group, get_tp_group
from vllm.v1.metrics.cache_hit_source import CacheHitSource

from host_driver.integrations.agent_link import AgentLink
from host_driver.integrations.by_salt import by_salt, suffix_of_request
from host_driver.integrations.engine_pipeline import engine_root
from host_driver.integrations.folder_name import FolderName
from host_driver.integrations.generations import highest_of
from host_driver.integrations.naming import of_tenant
from host_driver.integrations.private_parts.vllm import VllmPart
from host_driver.integrations.releases import VLLM
from host_driver.integrations.vllm.keys.cacheable import cacheable_under
from host_driver.integrations.vllm.keys.describe import describe_rank, heads_of
from host_driver.integrations.vllm.keys.model_identity import folder_name_of
from host_driver.integrations.vllm.keys.server_weights import ServerWeights
from host_driver.integrations.vllm.keys.weights import Weights
from host_driver.integrations.vllm.load_rule.rule import EngineShape
from host_driver.integrations.vllm.patches.calling_engine import CallingEngine
from host_driver.integrations.vllm.patches.clears import Clears
from host_driver.integrations.vllm.patches.control_calls import (
    follow_adapters,
    follow_weights,
    has_no_used_blocks,
)
from host_driver.integrations.vllm.patches.other_ranks import follow_server, has_foreign_experts
from host_driver.integrations.vllm.patches.siblings import Parents, register_by_name
from host_driver.integrations.vllm.patches.transfers import Transfers
from host_driver.integrations.vllm.protocol import refusals
from host_driver.integrations.vllm.protocol.connectors import (
    have_lost_blocks_computed,
    only_kvlane_consumes,
)
from host_driver.integrations.vllm.protocol.groups import groups_of
from host_driver.integrations.vllm.protocol.messages import (
    EndedSaves,
    RankMetadata,
    StepMetadata,
    ranks_of,
)
from host_driver.integrations.vllm.protocol.plan import Rank, StepPlan, Turn, WeightsReport
from host_driver.integrations.vllm.protocol.settings import ConnectorSettings
from host_driver.integrations.vllm.protocol.shards import own_part, shards_of, turns_of
from host_driver.integrations.vllm.protocol.statistics import KvlaneMetrics, KvlaneStats
from host_driver.integrations.vllm.scheduler.announcer import Announcer
from host_driver.integrations.vllm.scheduler.answer_rule import AnswerRule
from host_driver.integrations.vllm.scheduler.answers import Answers, may_reason
from host_driver.integrations.vllm.scheduler.held_blocks import (
    HeldBlocks,
    UncertainBlocks,
    expected_hit_tokens,
)
from host_driver.integrations.vllm.scheduler.lookup import StoredParts
from host_driver.integrations.vllm.scheduler.sessions import RootBytes, SessionConversations
from host_driver.integrations.vllm.scheduler.sibling_loads import SiblingLoads
from host_driver.integrations.vllm.scheduler.side import Duties, Offer, SchedulerSide
from host_driver.integrations.vllm.worker.block_layout import layout_of, require_codable
from host_driver.integrations.vllm.worker.float_layouts import layer_pages
from host_driver.integrations.vllm.worker.paged_cache import PagedCache
from host_driver.integrations.vllm.worker.side import WorkerSide
from kvlane.codecs.cache_layout import CacheLayout
from kvlane.codecs.steps import needs_tables
from kvlane.keys import adopted_key
from kvlane.namespace import Namespace


@VLLM.complete
class KvlaneConnector(KVConnectorBase_V1, SupportsHMA):
    """Looks up, loads and saves KV blocks at an agent. vLLM computes any block that is missing.

    vLLM creates one connector in its scheduler and one in each worker.
    """

    _cache_hit_source = CacheHitSource.DISK
    """vLLM's name for the medium ``STORAGE``, under which it counts the tier's hits too."""

    @VLLM.fitting()
    def __init__(self, vllm_config: Any, role: KVConnectorRole, kv_cache_config: Any) -> None:
        VllmPart.check_all()
        super().__init__(vllm_config, role, kv_cache_config)
        transfer = vllm_config.kv_transfer_config
        self._settings = ConnectorSettings.from_mapping(transfer.kv_connector_extra_config)
        self._salt = self._settings.salt.encode()
        self._scheduler: SchedulerSide | None = None
        self._worker: WorkerSide | None = None
        self._announcer: Announcer | None = None
        self._rank: RankMetadata | None = None
        self._place: Rank = (0, 0)
        self._turns: list[dict[Rank, Turn]] = []
        self._weights: Weights | None = None
        self._server: ServerWeights | None = None
        self._unreported_name: FolderName | None = None
        self._reports: list[WeightsReport] = []
        self._gauges: dict[str, float] = {}
        refusals.require_layers_in_each_group(kv_cache_config)
        self._groups = groups_of(vllm_config, kv_cache_config)
        self._parents = Parents(role, kv_cache_config)
        self._parents.separate_handshakes()
        if self._parents.have_other_children:
            self._settings.load_whole_blocks("another connector could save a block that is missing")
        if not self._groups.is_plain:
            self._settings.load_whole_blocks("only a waiting request of this model can fail a load")
        whole = copy(vllm_config)  # a MultiConnector's child gets only its own transfer config
        *_, whole.kv_transfer_config = transfer, *self._parents.transfer_configs
        refusals.refuse(whole, refusals.FOR_ALL, refusals.FOR_CONNECTOR)
        if self._settings.by_layer:
            refusals.refuse(whole, refusals.FOR_BY_LAYER)
        have_lost_blocks_computed(whole.kv_transfer_config)
        self._is_only_consumer = only_kvlane_consumes(vars(whole.kv_transfer_config))
        if role == KVConnectorRole.SCHEDULER:
            self._engine = CallingEngine()
            Transfers(self._engine, self.has_pending_push_work)
            follow_weights(self._engine, self._doubt_weights, self._follow_own_reset)
            follow_adapters(self._engine, self._note_adapter)
            if has_foreign_experts(vllm_config):
                self._server = follow_server(self._engine, vllm_config, self._doubt_weights)

    @classmethod
    def requires_piecewise_for_cudagraph(cls, extra_config: dict[str, Any]) -> bool:
        """True with ``by_layer``, because a graph of the whole model cannot wait for layers."""
        return ConnectorSettings.from_mapping(extra_config).by_layer

    @property
    def requires_kv_delivery(self) -> bool:
        """False: a block that was not saved is computed again."""
        return False

    @property
    def has_unordered_loads(self) -> bool:
        """True in every role, since each loads. vLLM 0.36 then frees blocks after their step."""
        return True

    @property
    def supports_transfer_polling(self) -> bool:
        """Whether vLLM 0.36 may ask for ended loads between steps. ``by_layer`` would block it."""
        return not self._settings.by_layer

    # In the workers.

    @VLLM.fitting()
    def register_kv_caches(self, kv_caches: dict[str, torch.Tensor]) -> None:
        """Learn the cache's layout, and connect."""
        get_model = VllmPart.WORKER.caller().get_model
        engine, config = self._vllm_config, self._kv_cache_config
        parallel = engine.parallel_config
        rank = get_tp_group().rank_in_group
        prefill_rank = _rank_in(get_pcp_group, parallel.prefill_context_parallel_size)
        context_rank = _rank_in(get_dcp_group, parallel.decode_context_parallel_size)
        stage = get_pp_group().rank_in_group
        self._place = stage, rank + prefill_rank * parallel.tensor_parallel_size
        shards = shards_of(engine, config, get_model(), rank, context_rank)
        labels = [] if self._settings.split_heads else shards.labels
        heads = heads_of(engine, config, rank) if self._settings.split_heads else range(0)
        layers = [group.layer_names for group in config.kv_cache_groups]
        parts = len(heads) or 1
        pages = layer_pages(engine, config, kv_caches, parts)
        caches = [
            PagedCache({name: kv_caches[name] for name in names}, config.num_blocks, parts, pages)
            for names in layers
        ]
        namespace = describe_rank(
            engine,
            config,
            settings=self._settings,
            engine_version=vllm.__version__,
            kernel=", ".join(dict.fromkeys(_kernel_of(engine, names[0]) for names in layers)),
            num_layers=sum(cache.num_layers for cache in caches),
            block_bytes=caches[0].block_bytes,
            pipeline_rank=stage,
            tensor_rank=shards.tensor_rank,
            tensors=kv_caches,
        )
        self._unreported_name = folder_name_of(engine, self._settings.weights_version)
        namespace = by_salt(namespace) if self._settings.tenant_by_salt else namespace
        root = engine_root(namespace, self._salt, self._settings.driver.pipeline)
        roots = [adopted_key(root, b"head %d" % head) for head in heads] or [root]
        layout = None
        if needs_tables(self._settings.driver.pipeline):
            require_codable(engine, self._groups, self._settings)
            layout = layout_of(engine, config, kv_caches, caches[0], rank)
        link = self._connect(namespace, layout)
        self._worker = WorkerSide(link, caches, roots, self._settings, labels)
        self._weights = Weights(get_model)
        if prefill_rank % _workers_per_handshake(engine) == 0:
            sizes = [cache.block_bytes for cache in caches]
            name = self._take_folder_name()
            self._rank = RankMetadata(namespace, roots, sizes, layout, name, labels)

    def get_handshake_metadata(self) -> RankMetadata | None:
        """Describe this rank's blocks to the scheduler."""
        return self._rank

    def start_load_kv(self, forward_context: Any, **kwargs: Any) -> None:  # noqa: ARG002
        """Begin this step's loads, and check the weights if the plan asks."""
        plan = self._get_connector_metadata().plan
        self._working().report(plan, self._place)
        self._working().begin_loads(plan)
        if plan.reset and self._weights:
            self._reports.append(WeightsReport(plan.reset, self._place, self._weights.change()))

    def wait_for_layer_load(self, layer_name: str) -> None:
        """Wait until the model may use a layer."""
        self._working().loads.wait_for_layer(layer_name)

    def save_kv_layer(
        self, layer_name: str, kv_layer: torch.Tensor, attn_metadata: Any, **kwargs: Any
    ) -> None:
        """Do nothing: ``wait_for_save`` saves each block with all its layers."""

    def wait_for_save(self) -> None:
        """Begin this step's saves. The scheduler holds their blocks until they have ended."""
        told = self._get_connector_metadata()
        is_right = told.has_planned_weights is None or told.has_planned_weights()
        saves = []
        for run in told.plan.saves:
            turn = told.plan.turns[run.group].get(self._place) if is_right else None
            saves.append(own_part(run, turn, self._groups.each[run.group].block_tokens))
        self._working().begin_saves(StepPlan(saves=saves))

    def get_transfer_results(self, finished_req_ids: set[str]) -> KVConnectorTransferResults:  # noqa: ARG002
        """Return the requests whose loads have ended, and those that vLLM must compute whole."""
        ended = self._working().loads.take_ended()
        failed = {name for name, is_whole in ended.items() if not is_whole}
        return KVConnectorTransferResults(
            finished_recving=set(ended), failed_recving=set() if self._groups.is_plain else failed
        )

    def get_block_ids_with_load_errors(self) -> set[int]:
        """Return the blocks that failed to load, if the blocks before them are of use."""
        missing = self._working().loads.take_missing()
        return missing if self._groups.is_plain else set()

    def build_connector_worker_meta(self) -> EndedSaves | None:
        """Report the ended saves, the loads' progress, and the weights if the plan has asked."""
        tickets = self._working().saver.take_ended()
        reports, self._reports = self._reports, []
        name = self._take_folder_name()
        names = [] if name is None else [name]
        loading = self._working().figures.take_loading()
        news = tickets, reports, names, self._working().take_generations(), *loading
        return EndedSaves(*news) if any(news) else None

    def _take_folder_name(self) -> bytes | None:
        """Return the name of the model's folders once, as soon as it is known."""
        name = self._unreported_name.value if self._unreported_name else None
        if name is not None:
            self._unreported_name = None
        return name

    # In the scheduler.

    def bind_kv_cache_manager(self, kv_cache_manager: Any) -> None:
        """Keep the manager of vLLM's blocks."""
        self._kv_cache_manager = kv_cache_manager

    @VLLM.fitting()
    def set_xfer_handshake_metadata_pp_aware(
        self, metadata: Mapping[tuple[int, int], RankMetadata]
    ) -> None:
        """Connect the scheduler, now that the namespaces of all workers are known."""
        ranks = ranks_of(metadata)
        if self._scheduler:
            return  # vLLM 0.36 repeats the handshake at each wake-up
        settings = self._settings
        transfer, manager = self._vllm_config.kv_transfer_config, self._kv_cache_manager
        links = self._links_for(ranks)
        numbers = range(len(self._groups.each))
        parts = [StoredParts([(link, list(its[at])) for link, its in links]) for at in numbers]
        self._turns = [
            turns_of({place: rank.roots_in(at) for place, rank in metadata.items()})
            for at in numbers
        ]
        if manager.block_pool.enable_kv_cache_events:
            self._announcer = Announcer(parts, self._groups, manager, settings.event_medium)
        has_siblings = self._parents.have_other_children
        tenant = settings.tenant if settings.tenant_by_salt else None
        sessions = SessionConversations(
            links,
            self._groups,
            salt=settings.salt,
            max_hold_s=settings.max_hold_s,
            customers_of=tenant,
        )
        duties = Duties(
            saves=transfer.is_kv_producer,
            uncertain=UncertainBlocks(manager.evict_blocks) if settings.by_layer else None,
            siblings=SiblingLoads(manager.evict_blocks) if has_siblings else None,
            block_bytes=ranks[0].block_bytes if settings.compute_if_faster else (),
            shape=EngineShape(
                self._vllm_config.scheduler_config.max_num_batched_tokens,
                overlap=self._vllm_config.max_concurrent_batches,
                part_tokens=self._groups.hit_tokens if self._groups.is_plain else 0,
                loads_in_step=settings.by_layer,
            ),
            announce=self._announcer.offer if self._announcer else None,
            sessions=sessions if transfer.is_kv_producer else None,
            clears=Clears(manager, partial(highest_of, [link.generations for link, _ in links])),
            may_replace=bool(settings.clients_may_replace),
            answers=Answers(
                settings.save_answers,
                AnswerRule(may_reason=may_reason(self._vllm_config)),
                self._groups,
                manager.block_pool.get_num_free_blocks,
            ),
            shares_loads=manager.enable_caching,
            handover_s=settings.deadline_ms / 1e3,
            customer_of=None if tenant is None else partial(suffix_of_request, tenant),
            is_cacheable=cacheable_under(self._vllm_config),
            expected_tokens=partial(expected_hit_tokens, manager.block_pool, self._groups),
        )
        workers = len(ranks) * _workers_per_handshake(self._vllm_config)
        held = HeldBlocks(manager.block_pool, workers)
        self._scheduler = SchedulerSide(
            parts, self._groups, held, settings.exchange_ms / 1e3, duties
        )
        self._scheduler.epoch.await_folder_names()
        self._scheduler.epoch.add_folder_names(
            rank.folder_name for rank in ranks if rank.folder_name is not None
        )

    def _links_for(self, ranks: list[RankMetadata]) -> list[tuple[AgentLink, RootBytes]]:
        """Open the sessions that together see the keys of all ranks."""
        roots: dict[Namespace, list[dict[bytes, int]]] = {}
        for rank in ranks:
            # Under a policy, which needs TLS, a session sees only the keys of its own namespace.
            seen_by = rank.namespace if self._settings.driver.tls_directory else ranks[0].namespace
            by_group = roots.setdefault(seen_by, [{} for _ in rank.block_bytes])
            for group, nbytes in enumerate(rank.block_bytes):
                by_group[group] |= dict.fromkeys(rank.roots_in(group), nbytes // len(rank.roots))
        return [(self._connect(name, ranks[0].layout), its) for name, its in roots.items()]

    @VLLM.fitting()
    def on_new_request(self, request: Any) -> None:
        """Start the request's lookup early."""
        if self._is_only_consumer and isinstance(request.kv_transfer_params, dict):
            # vLLM 0.36 would let any client shift the positions of KV that others reuse.
            request.kv_transfer_params.pop("mrope_position_delta", None)
        self._scheduling().add(request)

    def may_load_async(self, request: Any) -> bool:  # noqa: ARG002
        """Whether a request may load while the batch is full, as vLLM 0.36 lets it."""
        return not self._settings.by_layer

    @VLLM.fitting()
    def get_num_new_matched_tokens(
        self, request: Any, num_computed_tokens: int
    ) -> tuple[int | None, bool]:
        """Tokens that can be loaded, and whether the request waits for them."""
        tokens = self._scheduling().loadable_tokens(request, num_computed_tokens)
        return tokens, bool(tokens) and not self._settings.by_layer

    @VLLM.fitting()
    def update_state_after_alloc(self, request: Any, blocks: Any, num_external_tokens: int) -> None:
        """Plan a load into the blocks that vLLM has allocated."""
        if num_external_tokens or self._parents.have_other_children:
            self._scheduling().allocated(request, blocks.get_block_ids(), num_external_tokens)

    @VLLM.fitting()
    def build_connector_meta(self, scheduler_output: Any) -> KVConnectorMetadata:
        """Return the workers' plan for this step."""
        if self._announcer:
            self._announcer.follow_reset()
        plan = self._scheduling().plan_step(scheduler_output)
        if plan.saves or plan.lacks:
            plan.turns = self._turns
        if plan.loads:
            # vLLM then starts them before the step. Behind it, they would end one step later.
            scheduler_output.has_sync_kv_loads = True
            plan.has_unused_blocks = self._leaves_blocks_alone(scheduler_output)
        if self._server is None:
            return StepMetadata(plan)
        plan.reset, epoch = 0, self._scheduling().epoch  # the whole server answers, not the workers
        if epoch.is_asked and (checksums := self._server.checksums()):
            self._hear_weights(epoch.as_reports(checksums))
        return StepMetadata(plan, self._server.guard() if plan.saves else None)

    @VLLM.fitting()
    def update_connector_output(self, connector_output: Any) -> None:
        """Process the workers' report of loads and saves."""
        side, told = self._scheduling(), connector_output
        news = told.kv_connector_worker_meta
        if news and news.load_s:
            ranks = self._vllm_config.parallel_config.world_size
            side.gain.count_loads(news.loaded_bytes / ranks, news.load_s / ranks)
        side.worker_reported(
            told.invalid_block_ids, told.finished_recving or (), told.failed_recving or ()
        )
        if news:
            side.saves_ended(news.tickets)
            side.generations_reported(news.generations)
            side.epoch.add_folder_names(news.folder_names)
            self._hear_weights(news.weights)

    @VLLM.fitting()
    def request_finished_all_groups(
        self, request: Any, block_ids: tuple[list[int], ...]
    ) -> tuple[bool, dict[str, Any] | None]:
        """Save the request's last blocks. vLLM may free it: the saves hold their own blocks."""
        params = self._scheduling().finished(request, block_ids)
        if any(isinstance(each, KvlaneConnector) for each in self._parents.earlier_children):
            return False, None  # vLLM stops if two children answer with the same key
        return False, params

    @VLLM.fitting()
    def register_finished_partial_tail(
        self, request: Any, block_ids: tuple[list[int], ...], partial_tail_offloads: list[Offer]
    ) -> bool:
        """Save the state of a request that ends within a block. The saves hold their own blocks."""
        self._scheduling().save_states(request.request_id, partial_tail_offloads, lambda: block_ids)
        return False

    def request_finished(
        self, request: Any, block_ids: list[int]
    ) -> tuple[bool, dict[str, Any] | None]:
        """The call that ``MultiConnector`` makes instead if a sibling supports only one group."""
        return self.request_finished_all_groups(request, (block_ids,))

    def has_pending_push_work(self) -> bool:
        """Whether an idle engine must go on stepping, to hear its workers or publish events."""
        is_hashing = self._scheduler is not None and not self._scheduler.epoch.has_folder_names
        # A pause waits until the engine is idle.
        if is_hashing and not self._engine.scheduler.pause_state:
            return True
        is_announcing = self._announcer is not None and self._announcer.is_busy
        return is_announcing or bool(self._scheduler and self._scheduler.is_transferring)

    def has_pending_block_frees(self) -> bool:
        """Whether a request that lacks blocks should wait for saves, instead of preempting."""
        return self._scheduling().held.will_free_some

    @VLLM.fitting()
    def take_events(self) -> Iterable[Any]:
        """Return KV events for the blocks that the agent has gained and lost."""
        return list(self._announcer.take_events()) if self._announcer else ()

    def reset_cache(self) -> bool:
        """Hide the stored blocks by changing the keys, unless the engine has only slept."""
        if has_no_used_blocks(self._kv_cache_manager.block_pool):
            self._scheduling().reset(hides=not self._engine.scheduler.pause_state)
        else:
            self._scheduling().forget_all()
        if self._announcer:
            self._announcer.clear()
        return True

    # In both.

    def get_kv_connector_stats(self) -> KvlaneStats | None:
        """Return the counts since the last call."""
        if self._scheduler:
            self._scheduler.gain.end_step()  # vLLM makes no other call for every step's output
        half = self._scheduler or self._worker
        figures = half.figures.take() if half else {}
        if self._scheduler and (gauges := self._scheduler.gain.gauges()) != self._gauges:
            figures, self._gauges = figures | gauges, gauges
        return KvlaneStats(data=figures) if figures else None

    @classmethod
    def build_kv_connector_stats(cls, data: dict[str, Any] | None = None) -> KvlaneStats:
        """Rebuild statistics that another process has sent."""
        return KvlaneStats(data=data or {})

    @classmethod
    def build_prom_metrics(
        cls,
        vllm_config: Any,
        metric_types: dict[Any, Any],
        labelnames: list[str],
        per_engine_labelvalues: dict[int, list[object]],
    ) -> KvlaneMetrics:
        """Create the connector's Prometheus metrics, in the process that reads its statistics."""
        register_by_name(cls)
        return KvlaneMetrics(vllm_config, metric_types, labelnames, per_engine_labelvalues)

    def shutdown(self) -> None:
        """Finish the pending saves, and close the connection."""
        if self._announcer:
            self._announcer.close()
        for half in (self._scheduler, self._worker):
            if half is not None:
                half.close()
        self._scheduler = self._worker = None

    def _leaves_blocks_alone(self, step: Any) -> bool:
        """Whether vLLM frees a block only after its last step, and prepares none in this step."""
        is_plain = self._groups.is_plain and not self._settings.by_layer
        prepares = step.new_block_ids_to_zero or step.kv_cache_block_copies
        return bool(is_plain and self._engine.scheduler.defer_block_free and not prepares)

    def _hear_weights(self, reports: list[WeightsReport]) -> None:
        has_new_keys = self._scheduling().weights_reported(reports)
        if has_new_keys and self._announcer:
            self._announcer.clear()

    def _doubt_weights(self) -> None:
        if self._scheduler:
            self._scheduler.epoch.doubt()

    def _follow_own_reset(self) -> None:
        """Users reset vLLM's cache for new weights, and by default that leaves a connector out."""
        if self._scheduler and has_no_used_blocks(self._kv_cache_manager.block_pool):
            self._scheduler.reset(hides=False)
        else:
            self._doubt_weights()

    def _note_adapter(self, lora: Any) -> None:
        if self._scheduler:
            self._scheduler.adapters.note_load(lora)

    def _connect(self, namespace: Namespace, layout: CacheLayout | None) -> AgentLink:
        settings = self._settings
        return AgentLink(
            settings.target,
            of_tenant(settings.tenant, namespace),
            salt=self._salt,
            config=replace(settings.driver, cache_layout=layout),
            deadline_ms=settings.exchange_ms,
        )

    def _scheduling(self) -> SchedulerSide:
        assert self._scheduler is not None, "vLLM completes the handshake before any request"
        return self._scheduler

    def _working(self) -> WorkerSide:
        assert self._worker is not None, "vLLM registers its cache before its first step"
        return self._worker


def _rank_in(get_group: Any, size: int) -> int:
    return int(get_group().rank_in_group) if size > 1 else 0


def _workers_per_handshake(vllm_config: Any) -> int:
    """Count the prefill-context ranks with equal KV. vLLM passes on only one's handshake."""
    parallel = vllm_config.parallel_config
    is_sharded = parallel.decode_context_parallel_size > 1
    return 1 if is_sharded else int(parallel.prefill_context_parallel_size)


def _kernel_of(vllm_config: Any, layer_name: str) -> str:
    """Name the attention backend. On a CPU, each instruction set has its own byte order."""
    layer = vllm_config.compilation_config.static_forward_context[layer_name]
    return f"{layer.get_attn_backend().get_name()} {getattr(layer, 'isa', '')}".strip()
