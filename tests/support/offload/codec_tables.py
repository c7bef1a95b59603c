"""Tables of a made-up model whose layers predict each other, and blocks of that model."""

import functools

import numpy as np
from threadpoolctl import threadpool_limits

from dpu_agent.offload.calibration.files import write_tables
from dpu_agent.offload.calibration.tables import TablesHeader
from host_driver import CacheLayout, DriverConfig, Namespace, connect_sync
from kvlane.codecs.cache_layout import ROW_AXES
from kvlane_tools.codec.fitting import fit_tables

LAYERS, HEADS, HEAD_DIM, TOKENS = 6, 4, 32, 16
WIDTH = 2 * HEADS * HEAD_DIM
BLOCK_BYTES = 2 * TOKENS * LAYERS * WIDTH
FREQUENCIES = (1e4 ** -np.linspace(0, 1, HEAD_DIM // 2, endpoint=False)).astype(np.float32)
MODEL, ROTATION = "lab/Made-Up", '{"rope_theta": 10000.0}'


def layout_of(axes=ROW_AXES, heads=HEADS, first_head=0, tokens=TOKENS, **texts):
    numbers = list(CacheLayout.of_axes(axes, LAYERS, heads, HEAD_DIM, tokens).numbers)
    numbers[4] = first_head
    return CacheLayout.of_numbers(numbers, **{"model": MODEL, "rotation": ROTATION} | texts)


def coded(pipeline, name="chat", layout=None, **driver):
    """The arguments of a connection with a calibrated step."""
    config = DriverConfig(pipeline=pipeline, cache_layout=layout or layout_of(), **driver)
    namespace = Namespace(name=name, kv_dtype="bfloat16", block_tokens=TOKENS)
    return {"namespace": namespace, "config": config}


def connect(agent, *arguments, **more):
    return connect_sync(agent.control, **coded(*arguments, **more))


def read(dpu, keys):
    """The blocks, which must all come."""
    into = np.empty((len(keys), BLOCK_BYTES), np.uint8)
    assert dpu.retrieve(keys, into).ok.all()
    return into


@functools.cache
def _weights():
    rng = np.random.default_rng(0)
    means, scales = rng.normal(0, 2, (LAYERS, WIDTH)), rng.lognormal(0, 0.7, (LAYERS, WIDTH))
    return means, scales, np.linalg.qr(rng.standard_normal((LAYERS - 1, WIDTH, WIDTH)))[0]


def unturned(seed, tokens):
    """[token, layer, key or value, head, element], before the keys' rotation."""
    (means, scales, mixings), rng = _weights(), np.random.default_rng([1, seed])
    layers = [rng.standard_normal((tokens, WIDTH))]
    for mixing in mixings:
        layers.append(0.97 * layers[-1] @ mixing + 0.24 * rng.standard_normal((tokens, WIDTH)))
    rows = np.stack(layers, 1) * scales + means
    return rows.reshape(tokens, LAYERS, 2, HEADS, HEAD_DIM).astype(np.float32)


def states(seed, tokens, first=0, *, adjacent=False):
    """The same as the model's cache has them."""
    rows = unturned(seed, tokens)
    keys, turns = rows[:, :, 0], np.exp(1j * np.outer(first + np.arange(tokens), FREQUENCIES))
    one, other = (keys[..., ::2], keys[..., 1::2]) if adjacent else np.split(keys, 2, -1)
    turned = (one + 1j * other) * turns[:, None, None]
    one[:], other[:] = turned.real, turned.imag
    return rows


def as_bytes(floats, dtype="bfloat16"):
    floats = np.ascontiguousarray(floats, np.float32)
    halves = floats.astype(np.float16) if dtype == "float16" else floats.view(np.uint16)[..., 1::2]
    return np.ascontiguousarray(halves).reshape(len(floats), -1).view(np.uint8)


def as_floats(octets, dtype="bfloat16"):
    if dtype == "float16":
        return octets.view(np.float16).astype(np.float32)
    return (octets.view(np.uint16).astype(np.uint32) << 16).view(np.float32)


def blocks_of(seed, count):
    """A prompt's blocks as rows of tokens, and their positions."""
    return as_bytes(states(seed, count * TOKENS)).reshape(count, -1), TOKENS * np.arange(count)


def error_of(decoded, original):
    """The root of the mean squared error; the channels' own spread is about 1.6."""
    return float(np.sqrt(np.mean((as_floats(decoded) - as_floats(original)) ** 2)))


def tables_of(made_s=1, reach=2, adjacent=False):
    return _fitted(made_s, reach, adjacent)


@functools.cache
@threadpool_limits.wrap(limits=1)  # threads that spin for each other stand still beside other tests
def _fitted(made_s, reach, adjacent):
    sizes = {"layers": LAYERS, "heads": HEADS, "head_dim": HEAD_DIM, "reach": reach}
    turning = {"turned_pairs": HEAD_DIM // 2, "pairs_are_adjacent": adjacent}
    header = TablesHeader(model=MODEL, rotation=ROTATION, made_s=made_s, **sizes, **turning)
    rows = unturned(1000 + made_s, 4096).reshape(4096, -1)
    weights = np.tile(np.eye(HEAD_DIM), (2 * LAYERS * HEADS, 1, 1))
    energies = np.exp(rows[:, WIDTH - 1] / rows[:, WIDTH - 1].std())
    unseen = [as_bytes(states(999, 1024, adjacent=adjacent))]
    return fit_tables(header, FREQUENCIES, rows, weights, energies, unseen)


def tables_in(folder, *tables):
    """The option of an agent whose directory has these tables."""
    folder.mkdir(exist_ok=True)
    for each in tables:
        write_tables(folder / f"{each.id.hex()}.kvtables", each)
    return f"--set=offload.tables_directory={folder}"
