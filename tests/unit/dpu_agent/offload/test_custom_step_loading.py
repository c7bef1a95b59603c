"""A step that cannot be loaded stops the agent's start, with the remedy for its mistake."""

import sys

import pytest

from dpu_agent.offload.custom_steps import CustomSteps
from kvlane.errors import ConfigError

GOOD = "@custom_step(version=1, output_bytes=1)"


@pytest.mark.parametrize(
    ("decorators", "setting", "pipeline", "remedy"),
    [
        (GOOD, "absent:mine", "", "PYTHONPATH"),
        (GOOD, "written:other", "", "module:function"),
        (GOOD, "written:mine written:mine", "", "twice"),
        (GOOD, "written:mine", "mine@2", "it has mine@1"),
        (GOOD, "written:mine", "mine@1", "no inverse"),
        ("", "written:mine", "", "topmost decorator"),
        ("@custom_step", "written:mine", "", "topmost decorator"),
        (f"@numba.njit\n{GOOD}", "written:mine", "", "topmost decorator"),
        (f"{GOOD}\n@numba.njit", "written:mine", "", "numba cannot compile mine"),
        ("@custom_step(version=1)", "written:mine", "", "output_bytes of mine@1 is 0"),
        ("@custom_step(version=0, output_bytes=1)", "written:mine", "", "version from 1"),
    ],
)
def test_a_mistake_gets_its_remedy(tmp_path, monkeypatch, decorators, setting, pipeline, remedy):
    imports = "import numba\nfrom host_driver import custom_step"
    function = "def mine(source, arguments, target): return source.absent"
    (tmp_path / "written.py").write_text(f"{imports}\n{decorators}\n{function}\n")
    monkeypatch.syspath_prepend(tmp_path)
    try:
        with pytest.raises(ConfigError, match=remedy):
            CustomSteps(setting, [pipeline])
    finally:
        sys.modules.pop("written", None)
