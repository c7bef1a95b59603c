"""Damaged streams for the tcp backend, for minutes: ``python -m tests.soak.tcp --help``."""

import argparse
import time
from contextlib import closing

from kvlane.transport.verbs.backends import open_device
from tests.support.rdma.tcp_peer import fuzz_parser


def main():
    parser = argparse.ArgumentParser(prog="python -m tests.soak.tcp", description=__doc__)
    parser.add_argument("--minutes", type=float, default=5.0, help="at least so long")
    parser.add_argument("--seed", type=int, default=1, help="the first seed")
    options = parser.parse_args()
    until_s = time.monotonic() + 60 * options.minutes
    seed = options.seed
    with closing(open_device("tcp", {})) as device:
        while seed == options.seed or time.monotonic() < until_s:
            try:
                fuzz_parser(device, seed)
            except BaseException:
                print(f"to repeat it: python -m tests.soak.tcp --minutes 0 --seed {seed}")
                raise
            seed += 1
    print(f"passed: seeds {options.seed} to {seed - 1}")


if __name__ == "__main__":
    main()
