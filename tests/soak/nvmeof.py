"""Damaged NVMe/TCP streams for minutes: ``python -m tests.soak.nvmeof --help``.

Each seed's streams go to the target's cores, and each tenth seed's also to a real agent.
"""

import argparse
import logging
import sys
import time
from contextlib import closing, suppress
from random import Random

from dpu_agent.nvmeof.wire import Admin, Kv
from host_driver.emulated import EmulatedAgent, parse_emulated
from kvlane_tools.nvme_host import NvmeHost
from tests.support.nvmeof.nvme_fuzz import WITNESS, damaged_stream, fuzz_cores


class _Faults(logging.Handler):
    def emit(self, record):
        assert not record.exc_info, record.exc_info


def fuzz_agent(address, seed):
    rng = Random(seed)
    with NvmeHost(address, depth=16, buffer_bytes=4096) as host, suppress(ConnectionError):
        for queue, opcodes in (host.io, Kv), (host.admin, Admin):
            queue.stream.sendall(damaged_stream(rng, opcodes, 0))


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.soak.nvmeof", description=__doc__)
    parser.add_argument("--minutes", type=float, default=5.0, help="at least so long")
    parser.add_argument("--seed", type=int, default=1, help="the first seed")
    options = parser.parse_args()
    logging.getLogger().addHandler(_Faults())
    until_s, seed = time.monotonic() + 60 * options.minutes, options.seed
    with (
        closing(
            EmulatedAgent(parse_emulated("emulated:?nvmeof.listen=tcp://127.0.0.1:0"))
        ) as agent,
        NvmeHost(agent.nvmeof[0]) as witness,
    ):
        witness.store(WITNESS, b"value")
        while seed == options.seed or time.monotonic() < until_s:
            try:
                fuzz_cores(seed)
                if seed % 10 == 0:
                    fuzz_agent(agent.nvmeof[0], seed)
                    assert witness.retrieve(WITNESS) == (b"value", 5)
                    assert "Traceback" not in (log := agent.log(1 << 14)), log
            except BaseException:
                print(f"to repeat it: python -m tests.soak.nvmeof --minutes 0 --seed {seed}")
                raise
            seed += 1
    print(f"passed: seeds {options.seed} to {seed - 1}")
    return 0


if __name__ == "__main__":
    sys.exit(main())
