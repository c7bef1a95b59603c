"""The calls of CUDA exist in its real bindings, and a failed one says why."""

from types import SimpleNamespace
from unittest.mock import create_autospec

import pytest
import torch
from cuda.bindings import runtime

from host_driver.integrations.vllm.worker.cuda_calls import CudaCalls, cuda_calls

SUCCESS, FAILURE = runtime.cudaError_t.cudaSuccess, runtime.cudaError_t.cudaErrorMemoryAllocation


@pytest.fixture
def calls():
    made = CudaCalls(torch.device("cuda", 1))
    made._runtime = create_autospec(runtime)
    return made


def answer(call, *results):
    call.__name__, call.return_value = "the call", results


def test_staging_is_pinned_until_its_last_view_is_gone(calls):
    answer(calls._runtime.cudaHostRegister, SUCCESS)
    memory = calls.new_staging(4096)
    address = memory.ctypes.data
    calls._runtime.cudaHostRegister.assert_called_once_with(address, 4096, 0)
    calls._runtime.cudaHostUnregister.assert_not_called()
    del memory
    calls._runtime.cudaHostUnregister.assert_called_once_with(address)


def test_staging_that_cannot_be_pinned_still_serves(calls, caplog):
    answer(calls._runtime.cudaHostRegister, FAILURE)
    assert len(calls.new_staging(4096)) == 4096
    assert "cudaErrorMemoryAllocation" in caplog.text
    calls._runtime.cudaGetLastError.assert_called_once()


def test_a_stream_that_cannot_be_made_names_the_error(calls):
    answer(calls._runtime.cudaStreamCreateWithFlags, FAILURE, None)
    with pytest.raises(RuntimeError, match="cudaErrorMemoryAllocation"):
        calls.new_stream()


def test_other_makers_devices_have_none(monkeypatch):
    monkeypatch.setattr(torch, "version", SimpleNamespace(cuda=None))
    assert cuda_calls(torch.device("cuda", 0)) is None
