"""Settings of every test: reproducible examples, compiled kernels, and a plain environment."""

from __future__ import annotations

import os
import signal
import tempfile
from collections.abc import Iterator

import pytest
from hypothesis import HealthCheck, settings
from hypothesis.internal.conjecture import providers

from tests.support.plugins import compiled_ahead, left_out, quick_collection, rotation, time_limit
from tests.support.ports import held_address

# Without the JIT a kernel is some hundred times slower; fewer examples keep the suite short.
_EXAMPLES = 15 if os.environ.get("NUMBA_DISABLE_JIT") == "1" else 60
# A busy machine must not fail an example, so no time limit and no complaint about slowness.
_SLOW = [HealthCheck.too_slow]

settings.register_profile(
    "default",
    derandomize=True,
    deadline=None,
    max_examples=_EXAMPLES,
    suppress_health_check=_SLOW,
)
settings.register_profile(
    "explore",
    deadline=None,
    max_examples=50 * _EXAMPLES,
    print_blob=True,
    suppress_health_check=_SLOW,
)
settings.load_profile("default")

# Hypothesis also draws the constants of the modules that happen to be imported, and has no setting
# against it. A test's examples would then depend on the tests that ran before it.
providers._get_local_constants = providers.Constants

# gRPC honours a proxy even for 127.0.0.1, and a proxy cannot reach a port of this machine.
for _name in ("http_proxy", "https_proxy", "grpc_proxy", "all_proxy"):
    os.environ.pop(_name, None)
    os.environ.pop(_name.upper(), None)

# These would point the tests' commands at a real agent and its files.
for _name in ("KVLANE_CONFIG", "KVLANE_SET"):
    os.environ.pop(_name, None)

# An agent at a fixed port would leave its record of clears to later runs.
_STATE_HOME = tempfile.TemporaryDirectory(prefix="kvlane-state-", ignore_cleanup_errors=True)
os.environ["XDG_STATE_HOME"] = _STATE_HOME.name

# `nohup` and `&` ignore these signals. Children would inherit that, and outlive a test's signal.
# They do not inherit a handler.
for _number in (signal.SIGHUP, signal.SIGINT, signal.SIGQUIT):
    if signal.getsignal(_number) is signal.SIG_IGN:
        signal.signal(_number, lambda *_: None)


@pytest.fixture
def address() -> Iterator[str]:
    """A TCP address that is held for this test's servers."""
    with held_address() as held:
        yield held


def pytest_addoption(pluginmanager: pytest.PytestPluginManager) -> None:
    """Register the plugins that have options."""
    pluginmanager.register(rotation)
    pluginmanager.register(left_out)


def pytest_configure(config: pytest.Config) -> None:
    """Register the plugins, of which one compiles before the first test and its time limit."""
    config.pluginmanager.register(quick_collection)
    config.pluginmanager.register(time_limit)
    if compiled_ahead.is_wanted(config):
        config.pluginmanager.register(compiled_ahead)
