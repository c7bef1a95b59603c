"""A step that cannot be loaded stops the agent's start, with the remedy for its mistake."""

import sys
import threading

import numpy as np
import pytest

from dpu_agent.offload.custom_steps import CustomSteps
from dpu_agent.offload.step_threads import StepCall, call_step
from kvlane.errors import ConfigError, StepError
from tests.support.offload import trial_steps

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


@pytest.mark.slow
def test_a_compiled_loop_makes_the_outputs_until_a_step_raises():
    step = CustomSteps(f"{trial_steps.__name__}:picky").by_name["picky@1"]
    memory = np.frombuffer(bytearray(b"\2ab\7\1c\0\1d"), np.uint8)
    outputs = step.sweep_for("a", memory, [(0, 3), (3, 1), (4, 2), (6, 1), (7, 2)], b"", 4)
    assert [e if e is None else bytes(e) for e in outputs] == [b"\2a", None, b"\1", None, None]


def test_a_loops_progress_starts_its_time_anew():
    looks, done = iter(range(5)), threading.Event()

    def progress():
        if (look := next(looks, None)) is None:
            done.set()
        return look

    call = StepCall(60, lambda _: StepError("late"), progress)
    assert call_step(done.wait, call)
