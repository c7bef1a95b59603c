"""Ends the loads and saves that would keep vLLM from a reset or a sleep.

A transfer gives its blocks back only in a step. A reset waits for none, and nothing steps an engine
in the user's process after ``generate``.
"""

from __future__ import annotations

import time
from collections import deque
from collections.abc import Callable
from typing import Any

from vllm.v1.core.sched.interface import PauseState
from vllm.v1.request import RequestStatus

from host_driver.integrations.private_parts.vllm import VllmPart
from host_driver.integrations.vllm.patches.calling_engine import CallingEngine
from kvlane.limits import FOREIGN_TRANSFER_WAIT_S

_IDLE_S = 0.001
"""vLLM's own loop sleeps so long after a step without work."""


class Transfers:
    """Runs steps that compute no token before each reset, and at each pause outside a server."""

    def __init__(self, engine: CallingEngine, is_busy: Callable[[], bool] = lambda: False) -> None:
        """``is_busy`` tells of kvlane's own work, which its deadlines end. Other work may last."""
        self._core, self._scheduler, self._is_busy = engine.core, engine.scheduler, is_busy
        self._is_server = isinstance(self._core, VllmPart.SERVER_CORE.get())
        self._unread: deque[Any] = deque()
        """Outputs of these steps, which the user's next steps return."""
        VllmPart.RESET.wrap(self._reset, self._core)
        if not self._is_server:
            VllmPart.PAUSE.wrap(self._pause, self._core)
            for step in VllmPart.STEP, VllmPart.OVERLAPPED_STEP:
                step.wrap(self._step_or_replay, self._core)

    def _reset(
        self,
        reset: Callable[..., Any],
        reset_running_requests: bool = False,
        *args: Any,
        **kwargs: Any,
    ) -> Any:
        if reset_running_requests or not self._scheduler.running:  # else vLLM refuses anyway
            self._end()
        if reset_running_requests:
            self._drop_loaded_blocks()
        return reset(reset_running_requests, *args, **kwargs)

    def _pause(self, pause: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        paused = pause(*args, **kwargs)
        self._end()
        return paused

    def _step_or_replay(self, step: Callable[[], Any]) -> Any:
        return (self._unread.popleft(), False) if self._unread else step()

    def _end(self) -> None:
        if not self._has_work():
            return
        scheduler = self._scheduler
        until_s, state = time.monotonic() + FOREIGN_TRANSFER_WAIT_S, scheduler.pause_state
        outputs, self._unread = self._unread, deque()
        # Not through its wrapper, which takes a pause for a chance to change the weights.
        set_state = type(scheduler).set_pause_state
        set_state(scheduler, PauseState.PAUSED_ALL)
        try:
            while self._must_step() or (self._has_work() and time.monotonic() < until_s):
                outputs += self._step()
        finally:
            set_state(scheduler, state)
            self._unread = outputs

    def _has_work(self) -> bool:
        return bool(self._scheduler.has_requests() or self._core.batch_queue)

    def _must_step(self) -> bool:
        """While another connector has work, vLLM always keeps a step without tokens queued."""
        queued = (plan for _, plan, *_ in self._core.batch_queue or ())
        return self._is_busy() or any(plan.total_num_scheduled_tokens for plan in queued)

    def _step(self) -> list[Any]:
        """Run a step, and return its output unless vLLM has sent that."""
        if self._is_server:
            VllmPart.SERVER_STEP.get()(self._core)
            return []
        output, _ = self._core.step_fn()
        time.sleep(_IDLE_S)
        return [output] if output else []

    def _drop_loaded_blocks(self) -> None:
        """vLLM preempts only running requests. Those that have loaded and wait start over."""
        scheduler = self._scheduler
        scheduler.failed_recving_kv_req_ids |= scheduler.finished_recving_kv_req_ids
        for name, request in scheduler.requests.items():
            is_queued = request.status in (RequestStatus.WAITING, RequestStatus.PREEMPTED)
            if name in scheduler.finished_recving_kv_req_ids or (
                is_queued and request.num_computed_tokens
            ):
                scheduler.kv_cache_manager.free(request)
                request.num_computed_tokens = 0
