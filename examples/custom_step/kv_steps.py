"""Two custom steps for blocks of bfloat16: one scores them, and one helps their compression."""

import numba
import numpy as np

from host_driver import custom_step


@custom_step(version=1, output_bytes=4)
@numba.njit(fastmath=True)
def score(source, arguments, target):
    """Write the product of the query in ``arguments`` with the mean of the block's rows."""
    query = arguments.view(np.float32)
    if len(query) == 0 or len(source) % (2 * len(query)):
        raise ValueError("the block does not consist of rows as long as the query")
    rows, sums = source.view(np.uint16).reshape(-1, len(query)), np.zeros(len(query), np.float32)
    for row in range(len(rows)):
        for at in range(len(query)):
            sums[at] += np.uint32(rows[row, at] << 16).view(np.float32)
    target.view(np.float32)[0] = (sums * query).sum() / len(rows)
    return 4


def interleave(source, _arguments, target):
    """Undo ``planes``."""
    target[0 : len(source) : 2], target[1 : len(source) : 2] = np.split(source, 2)
    return len(source)


@custom_step(version=1, output_ratio=1, inverse=interleave)
def planes(source, _arguments, target):
    """Put all low bytes before all high bytes, whose exponents then compress well."""
    low, high = np.split(target, 2)
    low[:], high[:] = source[0::2], source[1::2]
    return len(source)
