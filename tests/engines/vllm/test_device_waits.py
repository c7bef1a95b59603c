"""A wait for CUDA sleeps. The simulated device covers all other devices."""

from types import SimpleNamespace
from unittest.mock import call, create_autospec

import torch

from host_driver.integrations.vllm.worker.device_waits import sleeping_wait


def test_cuda_gets_a_blocking_event(monkeypatch):
    monkeypatch.setattr(torch.cuda, "Event", events := create_autospec(torch.cuda.Event))
    stream = SimpleNamespace(device=torch.device("cuda:1"))
    wait = sleeping_wait(stream)
    assert events.call_args.kwargs == {"blocking": True}
    assert events.return_value.mock_calls == [call.record(stream)]
    wait()
    assert events.return_value.mock_calls[1:] == [call.synchronize()]
