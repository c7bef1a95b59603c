"""AES-GCM agrees with NIST's vectors, and gives nothing away when a tag is wrong."""

from __future__ import annotations

from collections.abc import Iterator

import cryptography_vectors
import numpy as np
import pytest

from kvlane.codecs.run import inverse, run_steps
from kvlane.codecs.steps import (
    Step,
)
from kvlane.errors import AuthenticationError
from tests.support.offload.step_runs import output_of, step_of


def nist_cases(name: str) -> Iterator[dict[str, bytes]]:
    """Yield the cases with our sizes of nonce and tag. One without PT must fail."""
    with cryptography_vectors.open_vector_file(f"ciphers/AES/GCM/{name}.rsp", "r") as file:
        paragraphs = file.read().split("\n\n")
    for paragraph in paragraphs:
        if paragraph.startswith("Count"):
            lines = (line.partition(" =") for line in paragraph.splitlines()[1:])
            case = {field: bytes.fromhex(value) for field, _, value in lines}
            if (len(case["IV"]), len(case["Tag"])) == (12, 16):
                yield case


@pytest.mark.parametrize("bits", [128, 256])
@pytest.mark.parametrize("name", ["gcmEncryptExtIV", "gcmDecrypt"])
def test_nist_vectors(name: str, bits: int) -> None:
    cases = list(nist_cases(f"{name}{bits}"))
    assert len(cases) == 375
    for case in cases:
        steps = [Step(f"aes-{bits}-gcm", key=case["Key"], nonce=case["IV"], aad=case["AAD"])]
        sealed = case["IV"] + case["CT"] + case["Tag"]
        if "PT" in case:
            assert output_of(steps, case["PT"]) == sealed
            assert output_of(inverse(steps), sealed) == case["PT"]
        else:
            with pytest.raises(AuthenticationError):
                output_of(inverse(steps), sealed)


@pytest.mark.parametrize("before", [[], [Step("zstd")]])
def test_any_damage_wipes_the_output(before: list[Step]) -> None:
    steps = [*before, step_of("aes-256-gcm")]
    sealed = np.frombuffer(output_of(steps, b"a secret"), np.uint8)
    for at in range(len(sealed)):
        for damaged in (sealed[:at], sealed ^ (np.arange(len(sealed)) == at)):
            out = np.ones(64, np.uint8)
            with pytest.raises(AuthenticationError):
                run_steps(inverse(steps), damaged, out)
            assert not out.any()


def test_a_given_nonce_counts_up_and_others_are_drawn() -> None:
    step = Step("aes-128-gcm", key=bytes(16), nonce=b"\xff" * 12)
    assert output_of([step], b"", index=259)[:12] == bytes(10) + b"\1\2"
    assert len({output_of(inverse(inverse([step])), b"")[:12] for _ in range(50)}) == 50
