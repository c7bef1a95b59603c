"""Waits for a device that leave the core to other threads."""

from __future__ import annotations

import time
from functools import partial

import torch

from host_driver.integrations.mover.jobs import Wait

_FIRST_PAUSE_S = 50e-6
_LONGEST_PAUSE_S = 1e-3


def sleeping_wait(stream: torch.Stream) -> Wait:
    """Return a function that sleeps until a stream has done the work that it has now.

    ``torch.Event`` spins in ``synchronize``, and ignores its argument ``blocking``.
    """
    if stream.device.type == "cuda":  # also ROCm
        blocking = torch.cuda.Event(blocking=True)
        blocking.record(stream)
        wait: Wait = blocking.synchronize
        return wait
    event = torch.Event(stream.device)
    event.record(stream)
    return partial(_poll, event)


def _poll(event: torch.Event) -> None:
    pause_s = _FIRST_PAUSE_S
    while not event.query():
        time.sleep(pause_s)
        pause_s = min(2 * pause_s, _LONGEST_PAUSE_S)
