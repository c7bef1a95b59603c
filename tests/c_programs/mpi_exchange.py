"""Two MPI ranks swap messages of many sizes, and compare every byte."""

from __future__ import annotations

import random

from mpi4py import MPI

SIZES = [1 << power for power in range(25)]


def message(rank: int, nbytes: int) -> bytes:
    return random.Random(2 * nbytes + rank).randbytes(nbytes)


def main() -> None:
    world = MPI.COMM_WORLD
    peer, are_right = 1 - world.rank, True
    for nbytes in SIZES:
        arrived = bytearray(nbytes)
        world.Sendrecv(message(world.rank, nbytes), peer, recvbuf=arrived, source=peer)
        are_right &= arrived == message(peer, nbytes)
    if not are_right:
        raise SystemExit(f"rank {world.rank} has received wrong bytes")
    print(f"all {sum(SIZES)} bytes are right")


if __name__ == "__main__":
    main()
