"""Former names of modules and classes, which released programs may still import."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from functools import partial
from importlib import import_module
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import find_spec
from operator import attrgetter
from types import ModuleType

_SUBFOLDERS = {
    "dpu_agent.tiers.ssd": "nvme cold_tier medium found_blocks discard_record "
    "lane_reads write_budget compressed_medium block_codec encoded_block",
    "dpu_agent.tiers.memory": "memory_tier memory_below gpu_memory",
    "dpu_agent.tiers.movers": "mover stacked_mover promotion demotion eviction "
    "prefetch write_down replacement room_goal",
    "dpu_agent.data.tiering": "ssd_reader ssd_state awaited",
    "dpu_agent.data.remote": "wants queries deferred",
    "dpu_agent.data.cipher": "cipher_state offloaded frame_mark",
    "dpu_agent.data.fairness": "terms lane_terms",
    "dpu_agent.segments.writes": "appender batching pending shadows group_commit",
    "dpu_agent.segments.reads": "reading aio segment_map cursor",
    "dpu_agent.segments.start": "opening recovery salvage page_reader revision_witness",
    "dpu_agent.segments.parity": "erasure stripe_set striped_file striped_volume",
    "dpu_agent.segments.upkeep": "compaction fill_levels scrubbing revival",
    "dpu_agent.features.cluster.transport": "edge sockets member_tls etcd troubles",
    "dpu_agent.features.cluster.directory": "announcer block_changes routes",
    "dpu_agent.features.cluster.fetching": "data_path rdma_path opening fetcher holder sender "
    "purges path_check checkup",
    "dpu_agent.features.cluster.journal": "deletions journal_file known_members",
    "dpu_agent.features.cluster.replication": "copies replicas intake offers offer_window takers "
    "handover drain shares progress key_marks key_turns jobs",
    "dpu_agent.features.cluster.conversations": "agreement heads",
    "kvlane_tools.bench.data_path": "moves latency lookup host_cpu connections idle trace charts "
    "breakdown stamps stamped_process first_start transfer blast",
    "kvlane_tools.bench.nic": "engine fabric perftest",
    "kvlane_tools.bench.storage": "index packing policy nvme ssd recovery durability scale "
    "scale_members scale_walks sparse_log",
    "kvlane_tools.bench.features": "cluster conversations agent_sessions nvmeof security flooder "
    "lmcache_l2",
    "kvlane_tools.bench.steps": "compression offload offload_references kv_blocks",
}
"""The modules of each package that lay in the package above it."""

MOVED = {
    **{
        f"{package.rpartition('.')[0]}.{module}": f"{package}.{module}"
        for package, modules in _SUBFOLDERS.items()
        for module in modules.split()
    },
    "dpu_agent.cache.policy.arc": "dpu_agent.cache.policy.classic",
    "dpu_agent.cache.policy.clock": "dpu_agent.cache.policy.classic",
    "dpu_agent.cache.policy.clock_age": "dpu_agent.cache.policy.classic",
    "dpu_agent.cache.policy.lfu": "dpu_agent.cache.policy.classic",
    "dpu_agent.cache.policy.lfu_decay": "dpu_agent.cache.policy.classic",
    "dpu_agent.cache.policy.lru": "dpu_agent.cache.policy.classic",
    "dpu_agent.cache.policy.lru_k": "dpu_agent.cache.policy.classic",
    "dpu_agent.cache.policy.mq": "dpu_agent.cache.policy.classic",
    "dpu_agent.cache.policy.s3_fifo": "dpu_agent.cache.policy.classic",
    "dpu_agent.cache.policy.sieve": "dpu_agent.cache.policy.classic",
    "dpu_agent.cache.policy.two_q": "dpu_agent.cache.policy.classic",
    "dpu_agent.cache.policy.w_tinylfu": "dpu_agent.cache.policy.classic",
    "dpu_agent.durability.policy_memory": "dpu_agent.tiers.policy_memory",
    "dpu_agent.offload.key_files": "dpu_agent.base.durable_files",
    "dpu_agent.segments.usage": "dpu_agent.segments.state",
    "dpu_agent.planning.sweep": "kvlane_tools.planning.sizing",
    "dpu_agent.planning.threads": "kvlane_tools.planning.planner",
    "dpu_agent.planning.virtual_prefetch": "kvlane_tools.planning.hierarchy",
    "dpu_agent.planning.virtual_remarks": "kvlane_tools.planning.virtual_replay",
    "dpu_agent.offload.purge": "dpu_agent.core.frame_purge",
    "dpu_agent.tiers.access": "dpu_agent.core.local_blocks",
    "dpu_agent.tiers.block_copies": "dpu_agent.tiers.memory.memory_tier",
    "dpu_agent.tiers.compaction": "dpu_agent.tiers.ssd.nvme",
    "dpu_agent.tiers.compression_jobs": "dpu_agent.tiers.ssd.compressed_medium",
    "dpu_agent.tiers.guess_limits": "dpu_agent.tiers.movers._rule_kernels",
    "dpu_agent.tiers.held": "dpu_agent.tiers.lower_tier",
    "dpu_agent.tiers.next_turn": "dpu_agent.tiers.movers.prefetch",
    "dpu_agent.tiers.pacing": "dpu_agent.base.rate_limiter",
    "dpu_agent.tiers.passages": "dpu_agent.tiers.movers.stacked_mover",
    "dpu_agent.tiers.recent_moves": "dpu_agent.tiers.ssd.medium",
    "dpu_agent.tiers.removal": "dpu_agent.tiers.ssd.medium",
    "dpu_agent.tiers.room": "dpu_agent.tiers.ssd.nvme",
    "dpu_agent.tiers.slot_queue": "dpu_agent.data.tiering.room_state",
    "dpu_agent.tiers.tier_rows": "dpu_agent.tiers.lower_tier",
    "dpu_agent.tiers.write_out": "dpu_agent.tiers.lower_tiers",
    "emulator.driving.at_fork": "emulator.driving.device_lock",
    "emulator.link.damage": "emulator.link.faults",
    "emulator.link.datagrams": "emulator.link.frames",
    "emulator.link.interface": "emulator.link.netlink",
    "emulator.link.packet_filter": "emulator.link.packet_socket",
    "emulator.link.pcapng": "emulator.link.pcap",
    "emulator.link.port_claim": "emulator.link.packet_socket",
    "emulator.link.wrapper": "emulator.link.frames",
    "emulator.nic.anonymous": "emulator.backend",
    "emulator.nic.records": "emulator.nic._entry_kernels",
    "emulator.nic.registrable": "kvlane.verbs.protocols",
    "emulator.nic.sharing": "emulator.backend",
    "emulator.pcie.backlog": "emulator.pcie.control_socket",
    "emulator.pcie.queues": "emulator.pcie.device",
    "emulator.pcie.quiet": "emulator.pcie.peers",
    "emulator.pcie.reach": "emulator.pcie.peers",
    "emulator.pcie.warmup_kernels": "emulator.pcie._entry_kernels",
    "kvlane.hardware.channel": "kvlane.hardware.binding",
    "kvlane.hardware.region": "kvlane.hardware.device",
    "kvlane.hardware.sleepers": "kvlane.hardware.core",
    "kvlane.hardware.work_ring": "kvlane.hardware.requests",
    "dpu_agent.cli": "kvlane_tools.command_line.agent",
    "dpu_agent.control.core": "dpu_agent.interface",
    "dpu_agent.planning.cli": "kvlane_tools.command_line.plan",
    "dpu_agent.planning.replay_cli": "kvlane_tools.command_line.virtual_run",
    "dpu_agent.segments.lane": "dpu_agent.segments.writes.appender",
    "emulator.bench.cli": "kvlane_tools.command_line.bench",
    "emulator.bench.clock": "kvlane_tools.bench.rounds",
    "emulator.bench.exist": "kvlane_tools.bench.data_path.lookup",
    "emulator.bench.limits": "kvlane_tools.bench.data_path.transfer",
    "emulator.bench.match": "kvlane_tools.bench.data_path.lookup",
    "emulator.bench.memcpy": "kvlane_tools.bench.workload",
    "emulator.bench.peers.redis_port": "kvlane_tools.bench.peers.redis",
    "emulator.bench.peers.resp": "kvlane_tools.bench.peers.redis",
    "emulator.bench.peers.turns": "kvlane_tools.bench.peers.interface",
    "emulator.bench.peers.unix_server": "kvlane_tools.bench.peers.streams",
    "emulator.bench.peers.valkey": "kvlane_tools.bench.peers.redis",
    "emulator.bench.showing": "kvlane_tools.bench.report",
    "emulator.bench.stamped_agent": "kvlane_tools.bench.data_path.stamps",
    "emulator.bench.stamped_backend": "kvlane_tools.bench.data_path.stamps",
    "emulator.bench.transfer_rows": "kvlane_tools.bench.data_path.moves",
    "emulator.cli": "kvlane_tools.command_line.emulate",
    "emulator.cm.registry": "emulator.cm.communication",
    "emulator.roce.attribute_limits": "emulator.roce.attributes",
    "emulator.roce.observer": "emulator.roce.queue_pairs",
    "host_driver.block_kernels": "host_driver.regions.block_kernels",
    "host_driver.buffers": "host_driver.operations.buffers",
    "host_driver.commands": "host_driver.operations.base",
    "host_driver.connection_errors": "host_driver.command_queue.faults",
    "host_driver.data_path": "host_driver.connection.data_path",
    "host_driver.endings": "host_driver.connection.endings",
    "host_driver.engine": "host_driver.command_queue.poller",
    "host_driver.integrations.lmcache.holdings": "host_driver.integrations.lmcache.bookkeeping",
    "host_driver.integrations.lmcache.movement": "host_driver.integrations.lmcache.l1_memory",
    "host_driver.integrations.lmcache.locks": "host_driver.integrations.lmcache.bookkeeping",
    "host_driver.integrations.prefixes": "host_driver.integrations.agent_link",
    "host_driver.integrations.weights": "host_driver.integrations.naming",
    "host_driver.integrations.vllm.uncertain_blocks": "host_driver.integrations.vllm.scheduler",
    "host_driver.jobs": "host_driver.command_queue.jobs",
    "host_driver.matching": "host_driver.operations.matching",
    "host_driver.memory": "host_driver.regions.table",
    "host_driver.opening": "host_driver.connection.opening",
    "host_driver.oversized": "host_driver.operations.oversized",
    "host_driver.queue": "host_driver.command_queue.queue",
    "host_driver.queue_records": "host_driver.command_queue.records",
    "host_driver.queue_warmup_kernels": "host_driver.command_queue.warmup_kernels",
    "host_driver.registrations": "host_driver.regions.registrations",
    "host_driver.rings": "host_driver.command_queue.rings",
    "host_driver.route": "host_driver.connection.route",
    "host_driver.self_test": "kvlane.verbs.self_test",
    "host_driver.session": "host_driver.connection.session",
    "host_driver.session_watch": "host_driver.connection.session_watch",
    "host_driver.staging": "host_driver.regions.staging",
    "host_driver.transfer": "host_driver.operations.transfer",
    "host_driver.cli.config": "kvlane_tools.command_line.config",
    "host_driver.cli.replay": "kvlane_tools.command_line.replay",
    "host_driver.cli.replay_room": "kvlane_tools.command_line.replay_tiers",
    "host_driver.cli.replay_tiers": "kvlane_tools.command_line.replay_tiers",
    "host_driver.cli.replay_virtual": "kvlane_tools.command_line.replay",
    "host_driver.cli.status": "kvlane_tools.command_line.status",
    "host_driver.replay.order": "kvlane_tools.replay.runner",
    "host_driver.replay.tier_counts": "kvlane_tools.replay.tier_watch",
    "host_driver.replay.tier_sections": "kvlane_tools.replay.page",
    "host_driver.replay.timeline": "kvlane_tools.replay.report",
    "kvlane.report.axes": "kvlane.report.line_chart",
    "kvlane.trace.block_tokens": "kvlane.trace.reader",
    "kvlane.trace.foreign": "kvlane.trace.shapes",
    "kvlane.trace.names": "kvlane.trace.shapes",
    "kvlane.trace.sessions": "kvlane.trace.request",
    "kvlane.trace.stored": "kvlane.trace.request",
    "kvlane.trace.times": "kvlane.trace.values",
    "emulator.driving._sleep_kernels": "kvlane.native._sleep_kernels",
    "emulator.owner": "kvlane_tools.owner",
    "host_driver.connection.self_test": "kvlane.verbs.self_test",
    "dpu_agent.runtime.worker": "dpu_agent.data.worker",
    "dpu_agent.cluster.config": "dpu_agent.config.cluster",
    "dpu_agent.agent": "dpu_agent.core.agent",
    "dpu_agent.cluster_config": "dpu_agent.config.cluster",
    "dpu_agent.conditions": "dpu_agent.base.conditions",
    "dpu_agent.descriptors": "dpu_agent.base.descriptors",
    "dpu_agent.durability.file_tasks": "dpu_agent.features.scrub.feature",
    "dpu_agent.durability.tasks": "dpu_agent.core.long_tasks",
    "dpu_agent.interface": "dpu_agent.base.interface",
    "dpu_agent.lane": "dpu_agent.core.lane",
    "dpu_agent.load_meter": "dpu_agent.core.load_meter",
    "dpu_agent.metrics.cluster_catalogue": "dpu_agent.features.cluster.counters",
    "dpu_agent.metrics.conversation_catalogue": "dpu_agent.features.conversations.counters",
    **{
        f"dpu_agent.features.cluster.conversation_{module}": (
            f"dpu_agent.features.cluster.conversations.{module}"
        )
        for module in ("calls", "copies", "repairs")
    },
    "dpu_agent.features.nvmeof.keys": "dpu_agent.features.values.keys",
    "dpu_agent.features.cluster.values": "dpu_agent.features.values.cluster_values",
    "dpu_agent.features.cluster.tied_values": "dpu_agent.features.values.ties",
    "dpu_agent.features.cluster.value_order": "dpu_agent.features.values.lane_floors",
    "dpu_agent.features.cluster.least_copies": "dpu_agent.features.values.least_copies",
    "dpu_agent.features.cluster.claims": "dpu_agent.features.values.claims",
    "dpu_agent.features.backup.restored_values": "dpu_agent.features.values.restoring",
    "dpu_agent.features.backup.unlisted_values": "dpu_agent.features.values.earlier_releases",
    "dpu_agent.features.backup.known_namespaces": "dpu_agent.features.values.known_namespaces",
    "dpu_agent.cluster.own_blocks": "dpu_agent.core.local_blocks",
    "dpu_agent.conversations.blocks": "dpu_agent.core.local_blocks",
    "dpu_agent.recoding.rewriting": "dpu_agent.core.local_blocks",
    "dpu_agent.metrics.tenants": "dpu_agent.tenants.traffic",
    "dpu_agent.nic_ports": "dpu_agent.core.nic_ports",
    "dpu_agent.nvmeof_config": "dpu_agent.config.nvmeof",
    "dpu_agent.open_tiers": "dpu_agent.core.open_tiers",
    "dpu_agent.part_figures": "dpu_agent.core.part_figures",
    "dpu_agent.sessions": "dpu_agent.core.sessions",
    "dpu_agent.tenant_names": "dpu_agent.base.tenant_names",
    "dpu_agent.tracing": "dpu_agent.telemetry.tracing",
    "kvlane.atomics": "kvlane.native.atomics",
    "kvlane.calls": "kvlane.native.calls",
    "kvlane.key_batches": "kvlane.native.key_batches",
    "kvlane.rawmem": "kvlane.native.rawmem",
    "kvlane.agent_settings": "kvlane.settings.agent_settings",
    "kvlane.config": "kvlane.settings.config",
    "kvlane.key_file": "kvlane.settings.key_file",
    "kvlane.short_names": "kvlane.settings.short_names",
    "kvlane.tier_sizes": "kvlane.settings.tier_sizes",
    "kvlane.interpreter": "kvlane.system.interpreter",
    "kvlane.memory_left": "kvlane.system.memory_left",
    "kvlane.processors": "kvlane.system.processors",
    "kvlane.release": "kvlane.system.release",
    "kvlane.byte_sizes": "kvlane.text.byte_sizes",
    "kvlane.saved_files": "kvlane.text.saved_files",
    "kvlane.shown_values": "kvlane.text.shown_values",
    "kvlane.written_numbers": "kvlane.text.written_numbers",
    "kvlane.yaml_text": "kvlane.text.yaml_text",
}
"""Today's module for each former one."""

MOVED_PACKAGES = {
    "emulator.bench": "kvlane_tools.bench",
    "emulator.cluster": "kvlane_tools.cluster",
    "emulator.command_line": "kvlane_tools.command_line",
    "emulator.diagnosis": "kvlane_tools.diagnosis",
    "emulator.testing": "kvlane_tools.testing",
    "emulator.world": "kvlane_tools.world",
    "host_driver.replay": "kvlane_tools.replay",
    "dpu_agent.planning": "kvlane_tools.planning",
    "dpu_agent.cluster": "dpu_agent.features.cluster",
    "dpu_agent.features.cluster.lookups": "dpu_agent.features.cluster.directory.lookups",
    "dpu_agent.conversations": "dpu_agent.features.conversations",
    "dpu_agent.durability": "dpu_agent.features.backup",
    "dpu_agent.events": "dpu_agent.telemetry.events",
    "dpu_agent.fairness": "dpu_agent.data.fairness",
    "dpu_agent.metrics": "dpu_agent.telemetry.metrics",
    "dpu_agent.nvmeof": "dpu_agent.features.nvmeof",
    "dpu_agent.opi": "dpu_agent.control.opi",
    "dpu_agent.recoding": "dpu_agent.features.recoding",
}
"""Today's package for each former one; its modules have kept their names."""

RENAMED = {
    "dpu_agent.core.local_blocks": dict.fromkeys(
        ("ConversationBlocks", "OwnBlocks", "RewrittenBlocks"), "LocalBlocks"
    ),
    "dpu_agent.data.tiering.awaited": {"ColderTier": "TiersBelow"},
    "dpu_agent.data.regions": {"RegionTable": "SessionRegions"},
    "dpu_agent.telemetry.metrics.catalogue": {"Kind": "MetricKind"},
    "kvlane_tools.planning.profile": {"TierFigures": "TierSpeed"},
    "dpu_agent.segments.writes.appender": {"Lane": "Appender"},
    "dpu_agent.segments.state": {"Directory": "LogFolder"},
    "dpu_agent.core.sessions": {"Session": "HostSession"},
    "dpu_agent.tiers.ssd.compressed_medium": {"Job": "CompressionJob"},
    "kvlane_tools.bench.data_path.moves": {"Direction": "MoveDirection"},
    "kvlane_tools.bench.peers.processes": {"Server": "PeerProcess"},
    "kvlane_tools.bench.peers.registry": {"Shape": "PeerLoad"},
    "kvlane_tools.bench.peers.interface": {"Peer": "BenchPeer"},
    "kvlane_tools.bench.report": {"Failure": "FailedBench", "Tellable": "Printable"},
    "kvlane_tools.bench.data_path.transfer": {
        "ConcurrentLanes": "ConcurrentHost",
        "open_lanes": "open_host",
    },
    "kvlane_tools.bench.workload": {"Lanes": "BenchHost"},
    "emulator.link.packet_socket": {"Outbox": "FrameOutbox"},
    "emulator.pcie.messages": {"Kind": "MessageKind"},
    "emulator.pcie.peers": {"Peer": "PeerDevice"},
    "host_driver.operations.base": {"Request": "TimedKeys"},
    "host_driver.command_queue.faults": {"Fault": "QueueFault"},
    "host_driver.command_queue.poller": {"Engine": "Poller"},
    "host_driver.integrations.lmcache.object_store": {"Figures": "ObjectFigures"},
    "host_driver.command_queue.jobs": {"Batch": "JobKeys"},
    "host_driver.regions.table": {"RegionTable": "HostRegions"},
    "host_driver.command_queue.queue": {"Peer": "AgentIdentity"},
    "host_driver.operations.transfer": {"Placement": "BlockAccess"},
    "host_driver.command_queue.records": {
        "SLOT": "CREDIT",
        "FREE_SLOT": "FREE_CREDIT",
        "SLOT_BITS": "CREDIT_BITS",
    },
    "kvlane_tools.replay.page": {"sections": "_tier_sections"},
}
"""Today's name for each former one, by today's module."""

RELOCATED = {
    "dpu_agent.cache.policy.base": {
        "PolicyFunctions": "dpu_agent.cache.policy.functions:PolicyFunctions"
    },
    "dpu_agent.data.state": {"CommandState": "dpu_agent.data.command_states:CommandState"},
    "dpu_agent.telemetry.metrics.catalogue": {
        "CATALOGUE": "dpu_agent.runtime.features:CATALOGUE",
        "SECTIONS": "dpu_agent.runtime.features:SECTIONS",
    },
    "dpu_agent.tiers.pacing": {"TokenBucket": "dpu_agent.base.rate_limiter:RateLimiter.full"},
    "emulator.bench.exist": {
        "run": "kvlane_tools.bench.data_path.lookup:run_exist",
        "SIZE": "kvlane_tools.bench.data_path.lookup:EXIST_SIZE",
    },
    "emulator.bench.match": {
        "run": "kvlane_tools.bench.data_path.lookup:run_match",
        "SIZE": "kvlane_tools.bench.data_path.lookup:MATCH_SIZE",
    },
    "emulator.pcie.regions": {"require_registrable": "kvlane.verbs.protocols:require_registrable"},
    "kvlane.cluster.deletions": {"Inquiries": "kvlane.cluster.inquiries:Inquiries"},
    "host_driver.cli.main": {
        "FailedCommandError": "kvlane_tools.command_line.main:FailedCommandError",
        "KvlaneGroup": "kvlane_tools.command_line.main:KvlaneGroup",
    },
}
"""Today's ``module:name`` of names that left a module, by former module. Imported on first use."""


def _find_relocated(module: str, name: str) -> object:
    if name in RELOCATED[module]:
        home, _, attribute = RELOCATED[module][name].partition(":")
        return attrgetter(attribute)(import_module(home))
    if module in MOVED:
        return getattr(import_module(MOVED[module]), name)
    raise AttributeError(f"module {module!r} has no attribute {name!r}")


def _todays_name(name: str) -> str | None:
    if name in MOVED:
        return MOVED[name]
    if name in MOVED_PACKAGES:
        return MOVED_PACKAGES[name]
    package, _, module = name.rpartition(".")
    today = _todays_name(package) if package.startswith(tuple(MOVED_PACKAGES)) else None
    is_ours = today is not None and sys.modules.get(package) is sys.modules.get(today)
    return f"{today}.{module}" if is_ours else None


class _MovedLoader(SourceFileLoader):
    """``path`` is the file of today's module, so ``python -m`` runs that."""

    def __init__(self, name: str, today: ModuleSpec) -> None:
        super().__init__(name, str(today.origin))
        self._today = today.name

    def exec_module(self, module: ModuleType) -> None:
        if self.name in RELOCATED:  # merged modules may have used one name for different things
            vars(module)["__getattr__"] = partial(_find_relocated, self.name)
            return
        sys.modules[self.name] = import_module(self._today)  # an import returns this entry


class _RenamedLoader(SourceFileLoader):
    def exec_module(self, module: ModuleType) -> None:
        super().exec_module(module)
        for former, name in RENAMED.get(self.name, {}).items():
            vars(module).setdefault(former, getattr(module, name))
        if self.name in RELOCATED:
            vars(module).setdefault("__getattr__", partial(_find_relocated, self.name))


class FormerNames:
    """An import finder. Importing this module installs it."""

    def find_spec(
        self, name: str, path: Sequence[str] | None, target: ModuleType | None = None
    ) -> ModuleSpec | None:
        """Find the modules of the tables; a file of a user's own goes before a former name."""
        if (today := _todays_name(name)) is None and name not in RENAMED and name not in RELOCATED:
            return None
        spec = PathFinder.find_spec(name, path, target)
        if today is None:
            if spec is not None and isinstance(spec.loader, SourceFileLoader):
                spec.loader = _RenamedLoader(name, spec.loader.path)
            return spec
        # A folder without code, such as one with stale bytecode, hides no former name.
        is_listed = name in MOVED or name in MOVED_PACKAGES
        if is_listed and spec is not None and spec.origin is not None:
            return spec
        if (home := find_spec(today)) is None:
            return None
        is_package = home.submodule_search_locations is not None
        return ModuleSpec(name, _MovedLoader(name, home), origin=home.origin, is_package=is_package)


sys.meta_path.insert(0, FormerNames())
