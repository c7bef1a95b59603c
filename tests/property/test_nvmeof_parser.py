"""No stream of a host harms the NVMe target; ``make fuzz-soak`` tries many more."""

import pytest

from tests.support.nvmeof.nvme_fuzz import fuzz_cores


@pytest.mark.slow
@pytest.mark.parametrize("first", range(0, 600, 200))
def test_a_damaged_stream_ends_at_most_its_own_controller(first, caplog):
    for seed in range(first, first + 200):
        fuzz_cores(seed)
        assert "Traceback" not in caplog.text, f"seed {seed}"
    assert "INVALID_HEADER_FIELD" in caplog.text
