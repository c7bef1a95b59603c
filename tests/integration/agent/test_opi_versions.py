"""OPI's lifecycle services answer under both of their names, with the same permissions."""

from __future__ import annotations

from pathlib import Path

import grpc
import pytest

from host_driver.connection.channel import open_channel
from kvlane.opi.v1 import lifecycle_pb2, lifecycle_pb2_grpc, lifecycle_v1_pb2, lifecycle_v1_pb2_grpc
from tests.support.agent.secured_agent import SecuredAgent

VERSIONS = (
    (lifecycle_pb2, lifecycle_pb2_grpc, lifecycle_pb2.Empty, "ID"),
    (lifecycle_v1_pb2, lifecycle_v1_pb2_grpc, lifecycle_v1_pb2.GetDevicesRequest, "id"),
)


def test_both_versions_of_the_lifecycle_answer(tmp_path: Path) -> None:
    with (
        SecuredAgent(tmp_path) as agent,
        open_channel(agent.control, tmp_path / "root") as root,
        open_channel(agent.control, tmp_path / "ann") as ann,
    ):
        for messages, stubs, nothing, name in VERSIONS:
            assert stubs.HeartbeatServiceStub(ann).Ping(messages.PingRequest()).healthy
            at = stubs.LifeCycleServiceStub(root).Init(messages.InitRequest())
            assert f"{at.ip}:{at.port}" == agent.control
            device = stubs.DeviceServiceStub(root).GetDevices(nothing()).devices[agent.device]
            assert (getattr(device, name), device.health) == (agent.device, "Healthy")
            with pytest.raises(grpc.RpcError, match="PERMISSION_DENIED"):
                stubs.DeviceServiceStub(ann).GetDevices(nothing())
