"""``kvlane.control.v1.DurabilityService``."""

# The names and arguments of the methods are those of the generated base class.
# ruff: noqa: N802, ARG002

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import grpc

from dpu_agent.backup import readable_backups
from dpu_agent.backup.warden import Warden
from dpu_agent.control.gate import caller_identity
from dpu_agent.control.service import AgentService, Context, errors_as_status
from dpu_agent.upkeep.clearing.feature import Clearing
from dpu_agent.upkeep.scrub.feature import TASKS as SCRUB_TASKS
from dpu_agent.upkeep.scrub.feature import Scrubbing
from kvlane.control.v1 import durability_pb2 as messages
from kvlane.control.v1 import durability_pb2_grpc

_TELL_EVERY_S = 0.25
_GO_ON_ALONE = ("rebuild", "restore")


class DurabilityService(durability_pb2_grpc.DurabilityServiceServicer):
    """durability.proto says what each method does."""

    def __init__(self, warden: Warden, scrubbing: Scrubbing, clearing: Clearing) -> None:
        self._warden = warden
        self._scrubbing = scrubbing
        self._clearing = clearing
        clearing.add_task(
            readable_backups.TASK, lambda asked: readable_backups.start_search(warden, asked.tenant)
        )

    def add_to(self, server: grpc.aio.Server, _agent: AgentService) -> str:
        """Serve beside the agent's service, and return this one's name."""
        durability_pb2_grpc.add_DurabilityServiceServicer_to_server(self, server)  # type: ignore[no-untyped-call]
        return str(messages.DESCRIPTOR.services_by_name["DurabilityService"].full_name)

    async def GetStorage(
        self, request: messages.GetStorageRequest, context: Context
    ) -> messages.GetStorageResponse:
        """Describe the directories and the tasks."""
        answer = await asyncio.to_thread(self._scrubbing.storage)
        answer.tasks.extend(task.progress for task in self._warden.tasks.running)
        return answer

    async def ListBackups(
        self, request: messages.ListBackupsRequest, context: Context
    ) -> messages.ListBackupsResponse:
        """Describe the backups."""
        config = self._warden.parts.config().backup
        async with errors_as_status(context):
            url = config.target or config.restore_from
            backups = await asyncio.to_thread(lambda: self._warden.repository(url).listed())
        return messages.ListBackupsResponse(backups=backups, keep=config.keep)

    async def RunTask(
        self, request: messages.RunTaskRequest, context: Context
    ) -> AsyncIterator[messages.RunTaskResponse]:
        """Begin a task, and tell its progress."""
        async with errors_as_status(context):
            if request.node or request.task in self._clearing.starters:
                task = self._clearing.start_task(request, caller_identity())
            elif request.task in SCRUB_TASKS:
                task = self._scrubbing.start_task(request.task, request.bytes_per_s)
            else:
                task = self._warden.start(request)
            if task.name not in _GO_ON_ALONE:
                context.add_done_callback(lambda _: task.stop())  # type: ignore[arg-type]
            while not task.ended.done():
                now_ms = self._warden.parts.environment.wall_ms()
                yield messages.RunTaskResponse(progress=task.progress, now_ms=now_ms)
                await asyncio.wait([task.ended], timeout=_TELL_EVERY_S)
            yield messages.RunTaskResponse(progress=task.progress, outcome=task.ended.result())
