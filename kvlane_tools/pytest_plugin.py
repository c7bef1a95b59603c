"""The pytest plugin; ``kvlane_tools.testing`` does its work, and docs/testing.md is its manual.

pytest loads this module in every project that has kvlane installed. So it imports nothing of ours
until a fixture is used, and it lives outside ``emulator``, a name that the project may use too.
"""

from __future__ import annotations

import gc
import os
import socket
import struct
import sys
from collections.abc import Generator, Iterator
from contextlib import closing, suppress
from functools import partial
from importlib import import_module
from importlib.machinery import PathFinder
from importlib.util import find_spec, module_from_spec
from types import ModuleType
from typing import Any

import pytest

_WORKSPACE = pytest.StashKey[Any]()
_DEVICES = pytest.StashKey[Any]()
_RUN_SOCKET = os.environ.get("KVLANE_VERBS_SOCKET")
_MARKERS = (
    "rdma_devices(**options): settings of the emulated devices, such as faults='drop=0.01'",
    "kvlane_agent(**options): settings of kvlane's agents, such as capacity='64MiB'",
    "kvlane_switch(**settings): attach all NICs of the fixtures to a switch, such as pfc=[]",
    "kvlane_dpu(**arguments): arguments of host_driver.connect_sync for the fixture dpu",
)


def pytest_addoption(pluginmanager: pytest.PytestPluginManager) -> None:
    """Keep pytest from rewriting the assertions of all packages that come with this plugin.

    That would parse hundreds of modules anew, and pytest has no public switch for a package.
    """
    marked: set[str] = getattr(pluginmanager.rewrite_hook, "_must_rewrite", set())
    marked.difference_update({"kvlane", "dpu_agent", "host_driver", "emulator", "kvlane_tools"})


def pytest_configure(config: pytest.Config) -> None:
    """Declare the markers."""
    for line in _MARKERS:
        config.addinivalue_line("markers", line)


# The old kind of wrapper also loads in a project with pytest 7. The outermost one sees xfail.
@pytest.hookimpl(hookwrapper=True, tryfirst=True)
def pytest_runtest_makereport(item: pytest.Item) -> Generator[None, Any, None]:
    """Fail a test by the findings of the run around pytest, and add evidence to a failure."""
    report = (yield).get_result()
    if (texts := _take_findings_of_run()) and report.passed:
        remedy = "mend them, or ignore an expected one"
        report.outcome, report.longrepr = "failed", f"the test has findings; {remedy}\n{texts}"
    elif texts:
        report.sections.append(("findings of the devices", texts))
    workspace = item.stash.get(_WORKSPACE, None)
    if workspace is not None and report.failed:
        report.sections += workspace.keep_evidence()


def _take_findings_of_run() -> str:
    """Return the new findings of the pyverbs drop-in, and of a ``kvlane run`` around pytest."""
    drop_in = sys.modules.get("emulator.pyverbs.loader")
    texts = drop_in.take_unseen_findings() if drop_in else []
    if _RUN_SOCKET:
        with suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as channel:
            channel.connect(f"\0{_RUN_SOCKET}")
            channel.send(struct.pack("24sq", b"take_findings", 0))  # see emulator.ibverbs.requests
            texts.append(channel.recv(1 << 16).strip(b"\0").decode(errors="replace"))
    return "\n".join(filter(None, texts))


@pytest.hookimpl(trylast=True)
def pytest_runtest_call(item: pytest.Item) -> None:
    """Fail a test that has passed so far if its programs have findings."""
    devices = item.stash.get(_DEVICES, None)
    if devices is not None and (texts := devices.server.findings.take_unseen()):
        remedy = "mend them, or name an expected one in the marker rdma_devices(ignore=...)"
        pytest.fail("\n".join([f"the programs have findings; {remedy}", *texts]), pytrace=False)


def _join_namesakes() -> None:
    """Run ``host_driver.namesakes`` ahead of its package, whose import is slow."""
    name = "host_driver.namesakes"
    if name not in sys.modules and (package := find_spec("host_driver")):
        spec = PathFinder.find_spec(name, package.submodule_search_locations)
        if spec and spec.loader:
            sys.modules[name] = module_from_spec(spec)
            spec.loader.exec_module(sys.modules[name])


def _load(module: str) -> ModuleType:
    """Import a module of ours. Imports make little garbage, so collecting would only slow them."""
    _join_namesakes()
    was_collecting = gc.isenabled()
    gc.disable()
    try:
        return import_module(module)
    finally:
        if was_collecting:
            gc.enable()


def _options(request: pytest.FixtureRequest, marker: str) -> dict[str, Any]:
    """Merge the markers of module, class and test; the closest one wins."""
    options: dict[str, Any] = {}
    for mark in request.node.iter_markers(marker):
        if mark.args:
            pytest.fail(f"the marker {marker} has a value without a name; write name=value", False)
        options = {**mark.kwargs, **options}
    return options


def _nic_options(request: pytest.FixtureRequest, marker: str) -> dict[str, Any]:
    """The same, with the address of the test's switch if it has one."""
    if "kvlane_switch" in request.fixturenames or request.node.get_closest_marker("kvlane_switch"):
        address = request.getfixturevalue("kvlane_switch").address
        return {"switch": address, **_options(request, marker)}
    return _options(request, marker)


@pytest.fixture(scope="session")
def _kvlane_launcher() -> Iterator[Any]:
    with closing(_load("kvlane_tools.testing.launcher").AgentLauncher()) as launcher:
        yield launcher


@pytest.fixture
def _kvlane_agents(_kvlane_launcher: Any) -> ModuleType:
    """The module of agents. Ask for it first, so that both processes import at the same time."""
    if "kvlane_tools.testing.agents" not in sys.modules:
        _kvlane_launcher.prepare(os.environ)
    return _load("kvlane_tools.testing.agents")


@pytest.fixture
def _kvlane_workspace(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory, _kvlane_launcher: Any
) -> Iterator[Any]:
    module = _load("kvlane_tools.testing.workspace")
    parent = tmp_path_factory.getbasetemp()
    with closing(module.FixtureWorkspace(parent, _kvlane_launcher)) as workspace:
        request.node.stash[_WORKSPACE] = workspace
        yield workspace
        del request.node.stash[_WORKSPACE]


@pytest.fixture
def kvlane_switch(request: pytest.FixtureRequest, _kvlane_workspace: Any) -> Any:
    """A live switch, to which the NICs of the test's other fixtures attach."""
    module, values = _load("emulator.fabric.live_switch"), _options(request, "kvlane_switch")
    switch = module.LiveSwitch(module.LiveSwitchSettings.of(values, "kvlane_switch"))
    _kvlane_workspace.undo.callback(switch.close)
    return switch


@pytest.fixture
def rdma_devices(request: pytest.FixtureRequest, _kvlane_workspace: Any) -> Iterator[Any]:
    """Two emulated RDMA devices, which every subprocess of the test finds through libibverbs."""
    module = _load("kvlane_tools.testing.devices")
    devices = module.RdmaDevices(_kvlane_workspace, **_nic_options(request, "rdma_devices"))
    with pytest.MonkeyPatch.context() as patch:
        for name, value in devices.variables.items():
            patch.setenv(name, value)
        request.node.stash[_DEVICES] = devices
        yield devices
        del request.node.stash[_DEVICES]


@pytest.fixture
def kvlane_agent(
    request: pytest.FixtureRequest, _kvlane_agents: Any, _kvlane_workspace: Any
) -> Any:
    """An empty agent in its own process; ``control`` is its address."""
    options = _nic_options(request, "kvlane_agent")
    return _kvlane_agents.AgentUnderTest(_kvlane_workspace, **options)


@pytest.fixture
def kvlane_nvmeof(
    request: pytest.FixtureRequest, _kvlane_agents: Any, _kvlane_workspace: Any
) -> Any:
    """An agent that is an NVMe over Fabrics target with a Key Value namespace, on TCP and RDMA."""
    options = _nic_options(request, "kvlane_agent")
    return _kvlane_agents.NvmeTargetUnderTest(_kvlane_workspace, **options)


@pytest.fixture
def kvlane_cluster(
    request: pytest.FixtureRequest, _kvlane_agents: Any, _kvlane_workspace: Any
) -> Any:
    """A function: ``kvlane_cluster(n, **options)`` starts n agents that know each other."""
    options = _nic_options(request, "kvlane_agent")
    return partial(_kvlane_agents.ClusterUnderTest, _kvlane_workspace, **options)


@pytest.fixture
def dpu(request: pytest.FixtureRequest, kvlane_agent: Any) -> Any:
    """A ``host_driver.SyncDpu`` that is connected to ``kvlane_agent``."""
    return kvlane_agent.connect(**_options(request, "kvlane_dpu"))
