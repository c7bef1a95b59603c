"""An engine's link tells the hardware backend where its rank is."""

from __future__ import annotations

import ctypes
import subprocess
import sys
from types import SimpleNamespace

import pytest

from host_driver import DriverConfig, Namespace
from host_driver.connection.choice import device_config
from host_driver.fallback import supervisor
from host_driver.integrations import nearest_nic
from host_driver.integrations.agent_link import AgentLink
from kvlane.errors import ConfigError
from kvlane.transport.verbs.transports import RDMA, TransportOffer
from tests.support.rdma.verbs_checks import require_headers

CUDA = """
#include <stdio.h>
int current = -1;
int cuCtxGetDevice(int *device) { *device = current; return current < 0 ? 201 : 0; }
int cuDeviceGetPCIBusId(char *text, int most, int device)
{ return snprintf(text, most, "0000:%02X:00.0", 0x3a + device) < 0; }
"""
"""Stands in for the two functions of NVIDIA's driver; 201 is CUDA_ERROR_INVALID_CONTEXT."""


@pytest.fixture
def options_of(monkeypatch):
    """Returns the options of the RDMA device that a link opens when an agent offers RDMA."""

    def refuse(_target, _namespace, config, _tls_names):
        raise ConfigError(dict(device_config(config, TransportOffer(RDMA), "").device_options))

    def opened_with(**settings):
        with pytest.raises(ConfigError) as refusal:
            AgentLink("127.0.0.1:9", Namespace(name="a"), config=DriverConfig(**settings))
        return refusal.value.args[0]

    monkeypatch.setattr(supervisor, "open_session", refuse)
    return opened_with


def test_a_rank_is_near_its_gpu_once_it_has_one(options_of, tmp_path, monkeypatch):
    require_headers()
    library = str(tmp_path / "cuda.so")
    command = ["cc", "-shared", "-fPIC", "-xc", "-", "-o", library]
    subprocess.run(command, input=CUDA, text=True, check=True)
    monkeypatch.setattr(nearest_nic, "_CUDA", library)
    assert options_of(verbs="ibverbs") == {"near": "cpu"}
    current = ctypes.c_int.in_dll(ctypes.CDLL(library), "current")
    assert options_of(verbs="ibverbs") == {"near": "cpu"}
    current.value = 1
    assert options_of(verbs="pyverbs") == {"near": "0000:3B:00.0"}


def torch_cuda(gpus, *, is_initialized=True):
    """Stands in for ``torch.cuda``, in which the last of ``gpus`` is current."""

    def current_device():
        assert is_initialized, "this call would start the GPU's runtime"
        if not gpus:
            raise RuntimeError("HIP error: no ROCm-capable device is detected")
        return len(gpus) - 1

    return SimpleNamespace(
        is_initialized=lambda: is_initialized,
        current_device=current_device,
        get_device_properties=gpus.__getitem__,
    )


GPUS = [SimpleNamespace(pci_domain_id=1, pci_bus_id=bus, pci_device_id=0) for bus in (5, 0xC6)]


@pytest.mark.parametrize(
    ("cuda", "near"),
    [
        pytest.param(torch_cuda(GPUS), "0001:c6:00.0", id="ROCm"),
        pytest.param(torch_cuda(GPUS, is_initialized=False), "cpu", id="not started"),
        pytest.param(torch_cuda([SimpleNamespace()]), "cpu", id="a release without addresses"),
        pytest.param(torch_cuda([]), "cpu", id="a failed GPU"),
        pytest.param(SimpleNamespace(), "cpu", id="half imported"),
    ],
)
def test_without_cuda_a_rank_asks_the_torch_that_it_runs(options_of, monkeypatch, cuda, near):
    monkeypatch.setattr(nearest_nic, "_CUDA", "no such library")
    monkeypatch.setitem(sys.modules, "torch.cuda", cuda)
    assert options_of(verbs="ibverbs") == {"near": near}
    assert options_of()["near"] == near


def test_a_given_place_stays(options_of):
    assert options_of(verbs="ibverbs", device_options={"near": ""}) == {"near": ""}
    assert options_of(near="0000:05:00.0")["near"] == "0000:05:00.0"
