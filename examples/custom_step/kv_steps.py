"""Two custom steps for blocks of bfloat16: one scores them, and one helps their compression."""

import numba
import numpy as np

from host_driver import custom_step


@custom_step(version=1, output_bytes=4)
@numba.njit(fastmath=True)
def score(source, arguments, target):
    """Write the highest product of the query in ``arguments`` with one of the block's rows."""
    query = arguments.view(np.float32)
    if len(query) == 0 or len(source) % (2 * len(query)):
        raise ValueError("the block does not consist of rows as long as the query")
    rows, best = source.view(np.uint16).reshape(-1, len(query)), np.float32(-3e38)
    for row in range(len(rows)):
        product = np.float32(0)
        for at in range(len(query)):
            product += np.uint32(rows[row, at] << 16).view(np.float32) * query[at]
        best = max(best, product)
    target.view(np.float32)[0] = best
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
