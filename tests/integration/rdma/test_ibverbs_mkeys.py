"""A C program uses mlx5's memory keys, and software checks the bytes on the wire."""

from __future__ import annotations

import os
import subprocess
from pathlib import Path
from typing import Any

import pytest
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.keywrap import aes_key_wrap

from emulator.devices.config import FabricConfig
from emulator.engines.keys import CREDENTIAL, IMPORT_KEY
from emulator.ibverbs import libraries
from emulator.ibverbs.server import DeviceServer
from tests.support.rdma.verbs_checks import build_program
from tests.support.waiting import wait_until

KEY, TAG = bytes(range(64)), bytes(range(64, 72))
FIRST_TWEAK = (1 << 127) + (1 << 64) - 2
BLOCK = b"\xa5" * 512
CRC64 = "8c8adb450cce85aa"
FIELDS = (*["699aca21"] * 2, *["4207e6b4"] * 2, CRC64, CRC64)
"""Those of ``BLOCK`` with a seed of 0, as tests/mkey/sig.cc of ibverbs-tests expects of cards."""
FIELDS += ("9ec61234f00000ff", "9ec61234f0000100")
REASONS = (
    "lacks IBV_SEND_INLINE",
    "conf_flags",
    "wr_memcpy",
    "1 of its setters are missing",
    "a configuration has no data",
    "call each once",
    "no configuration awaits a setter",
    "lacks the flag CRYPTO",
    "lacks the flag BLOCK_SIGNATURE",
    "access flags 0x10",
    "use 0 or 0xffffffff",
    "bg is 0x1",
    "leave out COPY_MASK",
    "between signatures",
    "to 16 bits",
    "takes 9 entries",
    "no opcode 11",
    "the mkey has no signatures",
    "flags 0x8",
    "takes 124 inline bytes",
)


def encrypted(plain: bytes, unit_bytes: int) -> bytes:
    result = b""
    for tweak, start in enumerate(range(0, len(plain), unit_bytes), FIRST_TWEAK):
        cipher = Cipher(algorithms.AES(KEY), modes.XTS(tweak.to_bytes(16, "little")))
        result += cipher.encryptor().update(plain[start : start + unit_bytes])
    return result


CIPHERTEXT = encrypted(bytes(i % 251 for i in range(40 * 4096)), 4096)
WIRE = {
    "cipher": CIPHERTEXT,
    "signatures": b"".join(BLOCK + bytes.fromhex(field) for field in FIELDS),
    "signed_cipher": encrypted((BLOCK + bytes.fromhex(CRC64)) * 3, 520),
    "layouts": b"",
    "pipelining": b"",
    "other_calls": b"",
}
"""The checks that make no mistake with memory, and what each prints."""


def build(folder: Path, *flags: str) -> Path:
    return build_program("mkeys", folder, "-D_GNU_SOURCE", "-rdynamic", "-lmlx5", "-ldl", *flags)


@pytest.fixture(scope="module")
def program(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build(tmp_path_factory.mktemp("mkeys"))


def bluefield(*, bounces: bool = False, **options: Any) -> DeviceServer:
    return DeviceServer(FabricConfig(like="bluefield-3", **options), bounces=bounces)


def run(server: DeviceServer, *words: Path | str, given: bytes = b"", **more: str) -> bytes:
    """Return the output of a program that ends well, once the server has released its objects."""
    environment = server.environment(os.environ) | more
    done = subprocess.run(words, env=environment, input=given, capture_output=True, timeout=120)
    assert (done.returncode, done.stderr.decode()) == (0, "")
    for port in server.ports:
        wait_until(lambda nic=port.nic: not nic.counters()["open_contexts"], 120)
    return done.stdout


def kinds(server: DeviceServer) -> set[str]:
    return {each["kind"] for each in server.findings.as_mapping()["findings"]}


def test_the_wire_has_the_ciphertext_of_software(program: Path) -> None:
    with bluefield() as server:
        assert run(server, program, "cipher") == CIPHERTEXT
        assert not kinds(server)
        assert not server.findings.as_mapping()["leaked"]


@pytest.mark.slow
@pytest.mark.parametrize(
    "options",
    [
        {"devices": 2},
        {"bounces": True},
        {"sanitize": True},
        {"devices": 2, "mtu_bytes": 1024, "faults": "drop=0.02,reorder=0.02", "seed": 1},
    ],
    ids=["two devices", "bounced", "sanitized", "lossy"],
)
def test_each_engine_gives_the_known_bytes(program: Path, options: dict[str, Any]) -> None:
    with bluefield(**options) as server:
        for name, wire in WIRE.items():
            assert run(server, program, name) == wire, name
            assert name == "pipelining" or not kinds(server) - {"refused_call"}, name


@pytest.mark.slow
def test_wrapped_keys_work_with_both_kinds_of_login(program: Path) -> None:
    given = aes_key_wrap(IMPORT_KEY, CREDENTIAL) + aes_key_wrap(IMPORT_KEY, KEY + TAG)
    with bluefield(key_import="wrapped") as server:
        assert run(server, program, "wrapped", given=given) == 2 * CIPHERTEXT


@pytest.mark.slow
def test_each_refusal_has_its_errno_and_its_reason(program: Path) -> None:
    with bluefield() as server:
        run(server, program, "refusals")
        told = str([*server.findings.as_mapping()["refused_calls"], *server.findings.probes()])
    assert [reason for reason in REASONS if reason not in told] == []
    assert "lacks IBV_SEND_INLINE" not in str(server.findings.probes())


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "kind"), [("invalidated", "mkey_settings"), ("changed_buffer", "changed_buffer")]
)
def test_a_mistake_with_an_mkey_has_a_finding(program: Path, name: str, kind: str) -> None:
    with bluefield(sanitize=True) as server:
        run(server, program, name)
        assert kinds(server) == {kind}


@pytest.mark.slow
def test_objects_that_a_program_leaves_are_counted_and_destroyed(program: Path) -> None:
    with bluefield() as server:
        run(server, program, "leaks")
        leaked = server.findings.as_mapping()["leaked"]
        assert leaked == {"ibv_pd": 2, "mlx5dv_mkey": 1, "mlx5dv_dek": 1}
        (port,) = server.ports
        with port.engine() as engine:
            assert not engine.regions.used.key.any()
            assert not port.engines.deks.table.number.any()


@pytest.mark.slow
def test_a_removed_device_fails_each_call_and_keeps_no_key(program: Path) -> None:
    with bluefield(faults="device_remove@alloc_pd:3") as server:
        run(server, program, "removed")
        assert not server.findings.as_mapping()["leaked"]
        assert not server.ports[0].engines.deks.table.number.any()


@pytest.mark.slow
@pytest.mark.parametrize("like", ["soft-roce", "connectx"])
def test_other_profiles_refuse_the_whole_interface(program: Path, like: str) -> None:
    with DeviceServer(FabricConfig(like=like)) as server:
        run(server, program, "no_engines")
        assert not kinds(server)
        assert "use --like bluefield-3" in server.findings.probes()[0]


@pytest.mark.slow
def test_the_library_passes_the_sanitizers_with_mkeys(tmp_path: Path) -> None:
    sanitize = ("-O0", "-fsanitize=address,undefined")
    program = build(tmp_path, *sanitize)
    libraries.build_into(folder := tmp_path / "libraries", sanitize)
    base = {"ASAN_OPTIONS": "detect_leaks=0"}
    variables = libraries.loader_variables(sorted(folder.iterdir()), base)
    with bluefield(sanitize=True) as server:
        for name, wire in (WIRE | {"refusals": b""}).items():
            assert run(server, program, name, **variables) == wire, name


@pytest.fixture(scope="module")
def dma_program(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build_program("dma_buffers", tmp_path_factory.mktemp("dma"), "-D_GNU_SOURCE")


@pytest.mark.parametrize(
    ("options", "bounces"),
    [
        pytest.param({}, False, id="plain"),
        pytest.param({"like": "connectx"}, True, id="bounced", marks=pytest.mark.slow),
        pytest.param({"sanitize": True}, False, id="sanitized", marks=pytest.mark.slow),
    ],
)
def test_a_dma_buf_outlasts_its_descriptor(
    dma_program: Path, options: dict[str, Any], bounces: bool
) -> None:
    with DeviceServer(FabricConfig(**options), bounces=bounces) as server:
        run(server, dma_program)
        assert not kinds(server)


@pytest.mark.slow
def test_a_wrong_dma_buf_is_refused_with_its_reason(dma_program: Path) -> None:
    with DeviceServer(FabricConfig()) as server:
        run(server, dma_program, "with refusals")
        told = str(server.findings.as_mapping()["refused_calls"])
    reasons = ("9 bytes at 1048568", "within a page", "cannot be mapped", "is not open")
    assert [reason for reason in reasons if reason not in told] == []
