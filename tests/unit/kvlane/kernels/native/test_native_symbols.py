"""The newest libcrypto is found, also where Python hides its own, as uv's Python does."""

import shutil
import sys
from pathlib import Path

import pytest

from dpu_agent.offload.config import OffloadConfig
from dpu_agent.offload.libraries import slow_algorithms
from dpu_agent.offload.opening import Offload
from emulator.link import psp_cipher
from kvlane.errors import ConfigError
from kvlane.kernels.native import symbols


@pytest.fixture(autouse=True)
def hidden_libcrypto(monkeypatch):
    monkeypatch.setattr(symbols, "_LINKING_LIBCRYPTO", ("json", "absent_module"))
    monkeypatch.setattr(symbols, "_libcrypto", symbols._libcrypto.__wrapped__)
    monkeypatch.delenv(symbols.LIBCRYPTO_VARIABLE, raising=False)


@pytest.fixture
def copied(tmp_path):
    """A second libcrypto, in the folder ``lib`` of ``tmp_path``."""
    assert symbols.libcrypto_release()
    loaded = Path("/proc/self/maps").read_text().split()
    (tmp_path / "lib").mkdir()
    original = next(name for name in loaded if "/libcrypto.so" in name)
    return str(shutil.copy(original, tmp_path / "lib/libcrypto.so.3"))


@pytest.mark.parametrize("number", [0x10100000, 0x70200000])
def test_a_library_beside_python_is_taken_only_if_it_is_newer(
    monkeypatch, tmp_path, copied, number
):
    usable = symbols._usable

    def renumbered(name):
        library = usable(name)
        if name == copied:
            library.OpenSSL_version_num = lambda: number
        return library

    monkeypatch.setattr(sys, "prefix", str(tmp_path))
    monkeypatch.setattr(symbols, "_usable", renumbered)
    is_newer = number == 0x70200000
    assert (symbols.library_of(symbols.LIBCRYPTO)._name == copied) == is_newer
    assert (symbols.libcrypto_release() == (7, 2)) == is_newer


def test_the_named_library_is_taken(monkeypatch, copied):
    usual = symbols.address_in(symbols.LIBCRYPTO, "EVP_Cipher")
    monkeypatch.setenv(symbols.LIBCRYPTO_VARIABLE, copied)
    assert symbols.address_in(symbols.LIBCRYPTO, "EVP_Cipher") not in (0, usual)
    assert psp_cipher._evp_maker(symbols.LIBCRYPTO)


@pytest.mark.parametrize("path", ["libcrypto.so.3", "/absent/libcrypto.so", __file__])
def test_a_wrong_path_stops_the_agents_start(monkeypatch, path):
    monkeypatch.setenv(symbols.LIBCRYPTO_VARIABLE, path)
    with pytest.raises(ConfigError, match="absolute path of a libcrypto"):
        Offload(OffloadConfig())


def test_all_ciphers_use_the_systems_library():
    assert slow_algorithms() == {}
    assert symbols.address_in(symbols.LIBCRYPTO, "AES_encrypt")
    assert psp_cipher._evp_maker(symbols.LIBCRYPTO)


def test_the_slow_algorithms_are_named_without_any_library(monkeypatch):
    monkeypatch.setattr(symbols, "_SYSTEM_LIBCRYPTOS", ("libabsent.so.3",))
    names = "aes-128-gcm", "aes-256-gcm", "sha256"
    assert slow_algorithms() == dict.fromkeys(names, symbols.LIBCRYPTO_REMEDY)
