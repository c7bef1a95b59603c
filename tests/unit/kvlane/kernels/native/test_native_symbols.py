"""libcrypto is found also where Python hides its own, as uv's Python does."""

import pytest

from dpu_agent.offload.libraries import slow_algorithms
from emulator.link import psp_cipher
from kvlane.kernels.native import symbols


@pytest.fixture(autouse=True)
def hidden_libcrypto(monkeypatch):
    monkeypatch.setattr(symbols, "_LINKING_LIBCRYPTO", ("json", "absent_module"))


def test_all_ciphers_use_the_systems_library():
    assert slow_algorithms() == {}
    assert symbols.address_in(symbols.LIBCRYPTO, "AES_encrypt")
    assert psp_cipher._evp_maker(symbols.LIBCRYPTO)


def test_the_slow_algorithms_are_named_without_any_library(monkeypatch):
    monkeypatch.setattr(symbols, "_SYSTEM_LIBCRYPTOS", ("libabsent.so.3",))
    names = "aes-128-gcm", "aes-256-gcm", "sha256"
    assert slow_algorithms() == dict.fromkeys(names, symbols.LIBCRYPTO_REMEDY)
