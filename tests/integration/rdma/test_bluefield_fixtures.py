"""A test asks for a BlueField and its import of keys, for C programs and for the drop-in."""

import subprocess
import sys

import pytest
from cryptography.hazmat.primitives.keywrap import aes_key_wrap

from emulator.engines.keys import CREDENTIAL, IMPORT_KEY
from tests.support.programs import environment
from tests.support.rdma.verbs_checks import build_program

SHOW = """
from pyverbs.providers.mlx5.mlx5dv import Mlx5Context, Mlx5DVContextAttr
print(Mlx5Context(Mlx5DVContextAttr(), "mlx5_0").query_mlx5_device().crypto_caps)
"""


@pytest.mark.slow
@pytest.mark.rdma_devices(like="bluefield-3", key_import="wrapped")
def test_the_marker_gives_c_programs_a_card_with_wrapped_keys(rdma_devices, tmp_path):
    program = build_program("mkeys", tmp_path, "-D_GNU_SOURCE", "-rdynamic", "-lmlx5", "-ldl")
    given = b"".join(aes_key_wrap(IMPORT_KEY, each) for each in (CREDENTIAL, bytes(range(72))))
    assert subprocess.check_output([program, "wrapped"], input=given, timeout=120)
    assert [device.name for device in rdma_devices] == ["mlx5_0", "mlx5_1"]
    assert [each["kind"] for each in rdma_devices.findings()] == ["refused_call"]  # its own trials


@pytest.mark.slow
def test_the_options_give_the_drop_in_a_card_with_wrapped_keys():
    options = "--like", "bluefield-3", "--key-import", "wrapped"
    words = [sys.executable, "-m", "emulator.pyverbs", *options, "-c", SHOW]
    shown = subprocess.check_output(words, env=environment(), text=True)
    assert "'wrapped_import_method': 1," in shown
