"""pyverbs is imported when a device is opened. A missing library is named with its remedy."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from emulator.devices.config import FabricConfig
from emulator.pyverbs.loader import installed
from kvlane.errors import ConfigError
from kvlane.transport.hardware import libibverbs
from kvlane.transport.hardware.backend import open_device
from kvlane.transport.hardware.binding import load_binding
from kvlane.transport.verbs.backends import HARDWARE_BACKENDS
from tests.support.rdma.verbs_checks import require_headers
from tests.support.repository import run_python

WITHOUT_LIBRARIES = """
import sys
sys.modules["pyverbs"] = None  # as if it were not installed
from kvlane.errors import ConfigError
from kvlane.transport.hardware import libibverbs
from kvlane.transport.verbs.backends import open_device, options_type
libibverbs.SONAME = "libibverbs.so.absent"
options_type(sys.argv[1])
try:
    open_device(sys.argv[1], {})
except ConfigError as error:
    print(error)
print([name for name in sys.modules if name.startswith(("emulator", "dpu_agent", "host_driver"))])
"""


@pytest.mark.slow
@pytest.mark.parametrize("verbs", HARDWARE_BACKENDS)
def test_without_libibverbs_options_are_known_and_opening_says_what_to_install(
    verbs: str, tmp_path: Path
) -> None:
    done = run_python(["-c", WITHOUT_LIBRARIES, verbs], cwd=tmp_path)
    told, others = done.stdout.strip().splitlines()
    assert "apt install libibverbs1 ibverbs-providers" in told, done.stderr
    assert others == "[]"


def test_a_python_without_pyverbs_takes_libibverbs(monkeypatch: pytest.MonkeyPatch) -> None:
    require_headers()
    monkeypatch.setitem(sys.modules, "pyverbs", None)
    assert load_binding().device is libibverbs


@pytest.mark.parametrize("text", ["raise ImportError('libibverbs.so.1: no such file')", ""])
def test_a_broken_pyverbs_is_told_from_none(
    text: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "pyverbs").mkdir()
    (tmp_path / "pyverbs" / "__init__.py").write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "pyverbs", raising=False)
    with pytest.raises(ConfigError, match=r"cannot be loaded .*libibverbs1.*verbs: ibverbs"):
        load_binding()
    sys.modules.pop("pyverbs", None)


def test_what_pyverbs_means_is_decided_at_each_opening() -> None:
    with installed(FabricConfig()):
        assert load_binding().cq.__name__ == "emulator.pyverbs.cq"
    assert "pyverbs.cq" not in sys.modules


def test_options_are_checked_before_pyverbs_is_looked_for() -> None:
    with pytest.raises(ConfigError, match="mtu_bytes"):
        open_device({"mtu_bytes": 3})
