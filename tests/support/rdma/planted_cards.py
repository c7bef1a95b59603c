"""Cards that differ from the emulator: each plant changes what goes into it, or comes out.

As a program on emulated devices, it prints the findings about the named plants as JSON.
"""

from __future__ import annotations

import errno
import json
import sys
from contextlib import ExitStack, closing
from dataclasses import asdict, replace
from unittest.mock import patch

from kvlane.transport.hardware.binding import load_library
from kvlane.transport.hardware.options import HardwareOptions
from kvlane.transport.hardware.selection import choose_port
from kvlane_tools.diagnosis.engines import abi, libmlx5, loopback
from kvlane_tools.diagnosis.engines.check import examine_card
from kvlane_tools.diagnosis.engines.software import BLOCK_BYTES, KINDS


def around_transfers(wrapper):
    """``wrapper`` gets a function that takes settings and a start, and then those two."""
    real = loopback.Loopback._transfer

    def transfer(self, settings, memory, wire, start, *, is_outward):
        def run(settings, start):
            return real(self, settings, memory, wire, start, is_outward=is_outward)

        return wrapper(run, settings, start)

    return patch.object(loopback.Loopback, "_transfer", transfer)


def with_part(part, change):
    def wrapper(run, settings, start):
        old = getattr(settings, part)
        return run(replace(settings, **{part: old and change(old)}), start)

    return around_transfers(wrapper)


def with_result(owner, name, change):
    real = getattr(owner, name)

    def changed(self):
        change(result := real(self))
        return result

    return patch.object(owner, name, changed)


def with_caps(group, **values):
    def change(found):
        for name, value in values.items():
            setattr(getattr(found, group), name, value)

    return with_result(libmlx5.DevxContext, "capabilities", change)


def with_status(old, new):
    def wrapper(run, settings, start):
        outcome = run(settings, start)
        return replace(outcome, status=new) if outcome.status == old else outcome

    return around_transfers(wrapper)


def swap_values(error):
    error.actual_value, error.expected_value = error.expected_value, error.actual_value


def reverse_four_bytes(error):
    for name in "actual_value", "expected_value":
        if 1 << 16 <= (value := getattr(error, name)) < 1 << 32:
            setattr(error, name, int.from_bytes(value.to_bytes(4), "little"))


def count_only_data(error):
    error.offset -= error.offset % BLOCK_BYTES


def begin_with_first_tweak(run, settings, start):
    if start:
        cipher = replace(settings.cipher, tweak=settings.cipher.tweak - start // BLOCK_BYTES)
        settings = replace(settings, cipher=cipher)
    return run(settings, start)


def spoil_last_byte(run, settings, start):
    outcome = run(settings, start)
    if settings.cipher and settings.cipher.unit_bytes > 4000:
        return replace(outcome, arrived=outcome.arrived[:-1] + bytes([outcome.arrived[-1] ^ 1]))
    return outcome


def hang_if(is_meant):
    """No completion comes for the meant settings, and the wait for it is over at once."""

    def wrapper(run, settings, start):
        with ExitStack() as patches:
            if settings.cipher and is_meant(settings.cipher):
                patches.enter_context(patch.object(loopback, "LIMIT_S", 0))
                patches.enter_context(patch.object(libmlx5.DevxContext, "poll", return_value=None))
            return run(settings, start)

    return around_transfers(wrapper)


def refusing(owner, name):
    return patch.object(owner, name, side_effect=OSError(errno.EPERM, "it is refused"))


def invert_crc_seed(old):
    return old if old.kind.is_dif else replace(old, has_seed=not old.has_seed)


PLANTS = {
    "none": ExitStack(),
    "no cipher": with_part("cipher", lambda _: None),
    "swapped keys": with_part("cipher", lambda old: replace(old, key=old.key[32:] + old.key[:32])),
    "no first tweak": with_part("cipher", lambda old: replace(old, tweak=0)),
    "half a tweak": with_part("cipher", lambda old: replace(old, tweak=old.tweak % 2**64)),
    "one order": with_part("cipher", lambda old: replace(old, covers_fields=False)),
    "last byte": around_transfers(spoil_last_byte),
    "wrong CRC": with_part(
        "signature", lambda old: replace(old, kind=KINDS[1]) if old.kind == KINDS[0] else old
    ),
    "no seed": with_part("signature", lambda old: replace(old, has_seed=False)),
    "no check": with_result(libmlx5.Mkey, "check", lambda error: setattr(error, "err_type", 0)),
    "false alarm": with_result(libmlx5.Mkey, "check", lambda error: setattr(error, "err_type", 1)),
    "hang": hang_if(lambda _: True),
    "inverted seeds": with_part("signature", invert_crc_seed),
    "swapped values": with_result(libmlx5.Mkey, "check", swap_values),
    "reversed values": with_result(libmlx5.Mkey, "check", reverse_four_bytes),
    "offset of data": with_result(libmlx5.Mkey, "check", count_only_data),
    "first tweak": around_transfers(begin_with_first_tweak),
    "other status": with_status("LOC_PROT_ERR", "LOC_QP_OP_ERR"),
    "hang at a wrong tag": hang_if(lambda cipher: cipher.has_wrong_tag),
    "single units": with_caps(
        "crypto_caps", crypto_engines=abi.MLX5DV_CRYPTO_ENGINES_CAP_AES_XTS_MULTI_BLOCK >> 1
    ),
    "only CRC32": with_caps("sig_caps", crc_type=1, t10dif_bg=0),
    "failed self-tests": with_caps("crypto_caps", failed_selftests=4),
    "refused key": refusing(libmlx5.Dek, "__init__"),
    "no DEVX": refusing(libmlx5.DevxContext, "_opened"),
    "no loopback": with_status("SUCCESS", "RETRY_EXC_ERR"),
}


def findings_with(plant):
    port = choose_port(load_library(), HardwareOptions())
    with closing(port.context), PLANTS[plant]:
        return [asdict(each) for each in examine_card(port, makes_mistakes=True)]


if __name__ == "__main__":
    json.dump({plant: findings_with(plant) for plant in sys.argv[1:]}, sys.stdout)
