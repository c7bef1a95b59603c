"""Calls kvlane as if one of vLLM's engines did, for tests that have none."""

from __future__ import annotations

import torch
from vllm.v1.core.sched.interface import PauseState
from vllm.v1.core.sched.scheduler import Scheduler
from vllm.v1.engine.core import EngineCore
from vllm.v1.worker.worker_base import WorkerBase


def in_engine(function, *args, **kwargs):
    """Call a function below an empty core, scheduler and worker, which kvlane finds here."""
    _core, scheduler, worker = map(object.__new__, (EngineCore, Scheduler, WorkerBase))
    scheduler._pause_state = PauseState.UNPAUSED
    model = torch.nn.Module()
    worker.get_model = lambda: model
    return function(*args, **kwargs)
