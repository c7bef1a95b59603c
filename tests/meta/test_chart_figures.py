"""The chart's figures of memory are the code's. ``make deploy-check`` compares the sums."""

from __future__ import annotations

import yaml

from dpu_agent.conversations.ledger import LEAST_DEFAULT_CATALOGUE_BYTES
from dpu_agent.core import agent_memory
from dpu_agent.core.block_memory import (
    SLOT_BYTES,
    block_index_bytes,
    member_block_bytes,
    memory_slot_bytes,
)
from dpu_agent.data.cipher.offloaded import SPARE_WORKSPACES
from dpu_agent.data.state import SEND_QUEUE_DEPTH
from dpu_agent.offload import workspace_pool
from kvlane.limits import (
    CREDIT_SLACK,
    DEEP_FLOWS,
    DEFAULT_SESSIONS,
    MAX_PIPELINE_SHRINK,
    MAX_TCP_BUFFERS,
    SHALLOW_QUEUE_DEPTH,
    TCP_BUFFER_BYTES,
)
from tests.support.repository import ROOT


def test_the_figures_of_the_chart_are_those_of_the_formula() -> None:
    figures = yaml.safe_load((ROOT / "deploy/helm/kvlane/memory.yaml").read_text())
    assert figures.pop("marginBytes") > 0
    assert figures == {
        "baseBytes": agent_memory.BASE_BYTES,
        "directoryBytes": agent_memory.DIRECTORY_BYTES,
        "laneBytes": agent_memory.LANE_BYTES,
        "completionBytes": agent_memory.COMPLETION_BYTES,
        "commandBytes": agent_memory.COMMAND_BYTES,
        "sessionBytes": agent_memory.SESSION_BYTES,
        "deepFlows": DEEP_FLOWS,
        "shallowQueueDepth": SHALLOW_QUEUE_DEPTH,
        "defaultSessions": DEFAULT_SESSIONS,
        "laneTcpBuffers": MAX_TCP_BUFFERS,
        "sessionTcpBuffers": agent_memory.SESSION_TCP_BUFFERS,
        "tcpBufferBytes": TCP_BUFFER_BYTES,
        "peerSessionBytes": agent_memory.PEER_SESSION_BYTES,
        "memberLanes": agent_memory.MEMBER_LANES,
        "creditSlack": CREDIT_SLACK,
        "sendQueueDepth": SEND_QUEUE_DEPTH,
        "memorySlotBytes": memory_slot_bytes([]),
        "ssdSlotBytes": block_index_bytes([]),
        "policyBytes": {n: block_index_bytes([n]) - block_index_bytes([]) for n in SLOT_BYTES},
        "memberSlotBytes": member_block_bytes(0),
        "replicaBytes": member_block_bytes(1) - member_block_bytes(0),
        "workspaceBytes": workspace_pool.WORKSPACE_BYTES,
        "mostWorkspaces": workspace_pool.MOST_WORKSPACES,
        "spareWorkspaces": SPARE_WORKSPACES,
        "longUnitBytes": workspace_pool.LONG_UNIT_BYTES,
        "threadBytes": workspace_pool.THREAD_BYTES,
        "pipelineShrink": MAX_PIPELINE_SHRINK,
        "catalogueBytes": LEAST_DEFAULT_CATALOGUE_BYTES,
    }
