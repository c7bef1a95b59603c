"""The namespace includes every property that shapes a block's bytes."""

from __future__ import annotations

import copy
from types import SimpleNamespace
from typing import Any

import numpy as np
import pytest

from host_driver.integrations.vllm.keys.describe import heads_of
from host_driver.integrations.vllm.protocol.layer_forms import KEYED_OF_SPEC
from kvlane.errors import ConfigError
from kvlane.namespace import Namespace
from tests.support.engines.vllm_engine_config import ModelConfig, describe, engine


class FullAttentionSpec(SimpleNamespace):
    """A stand-in with the name of vLLM's class."""


class SlidingWindowSpec(SimpleNamespace):
    """Likewise."""


class AttentionSpec(SimpleNamespace):
    """vLLM's since 0.35, for full attention and for windows."""


class FullAttentionManager:
    """A stand-in with the name of vLLM's class."""


class SinkFullAttentionManager(FullAttentionManager):
    """Likewise: it gives up blocks of a request that goes on."""


class SlidingWindowManager:
    """Likewise."""


class MambaSpec(SimpleNamespace):
    """Likewise."""


class ChunkedLocalAttentionSpec(SimpleNamespace):
    """Likewise."""


FORM = {"dtype": "torch.bfloat16", "num_kv_heads": 4, "head_size": 64, "block_size": 16}
FULL = FullAttentionSpec(**FORM)
WINDOW = SlidingWindowSpec(**FORM, sliding_window=64, extra_retained_tokens=0)
STATE = MambaSpec(block_size=16, shapes=((3, 8),), dtypes=("float32",))


def cache(*specs: Any) -> Any:
    groups = [
        SimpleNamespace(kv_cache_spec=entry, layer_names=[f"layer {number}"])
        for number, entry in enumerate(specs or (FULL,))
    ]
    return SimpleNamespace(kv_cache_layout="LBHNC", kv_cache_groups=groups)


def managed(*managers: type[Any]) -> Any:
    """The cache as vLLM has it since 0.35: each group has its manager, and a specification for
    each layer."""
    made = cache()
    made.kv_cache_groups = [
        SimpleNamespace(
            kv_cache_specs={f"layer {number}": AttentionSpec(**FORM)},
            layer_names=[f"layer {number}"],
            manager_cls=manager,
            block_size=16,
            sliding_window_reach=63,
        )
        for number, manager in enumerate(managers)
    ]
    return made


def test_the_same_engine_has_the_same_namespace() -> None:
    assert describe(engine(), cache()) == describe(engine(), cache())


@pytest.mark.parametrize(
    ("part", "name", "value"),
    [
        ("model_config", "dtype", "float16"),
        ("model_config", "model", "somebody/else"),
        ("model_config", "quantization", "fp8"),
        ("model_config", "hf_config", ModelConfig(rope_theta=500_000, _commit_hash="c0ffee")),
        ("model_config", "hf_config", ModelConfig(rope_theta=10_000, _commit_hash="bad")),
        ("cache_config", "cache_dtype", "fp8"),
        ("cache_config", "block_size", 32),
        ("cache_config", "prefix_caching_hash_algo", "sha256_cbor"),
        ("parallel_config", "tensor_parallel_size", 4),
    ],
)
def test_a_difference_is_another_namespace(part: str, name: str, value: Any) -> None:
    # 3 and 4: bytes of another dtype, of other weights or ranks were read without an error.
    other = copy.deepcopy(engine())
    setattr(getattr(other, part), name, value)
    assert describe(other, cache()).name != describe(engine(), cache()).name


@pytest.mark.parametrize(
    "change", [{"tensor_rank": 1}, {"kernel": "CPU_ATTN amx"}, {"engine_version": "2"}]
)
def test_so_is_a_rank_a_kernel_and_a_version(change: dict[str, Any]) -> None:
    assert describe(engine(), cache(), **change).name != describe(engine(), cache()).name


@pytest.mark.parametrize(
    ("specs", "settings", "fields", "digest"),
    [
        ((FULL,), {}, {}, "fca8eddb"),
        ((FULL,), {"weights_version": "1"}, {}, "1da82390"),
        ((FULL,), {"split_heads": True}, {}, "e479c4b5"),
        ((FULL,), {"pipeline": "int8"}, {}, "fca8eddb"),
        ((FULL,), {}, {"quantization": "awq"}, "cc8037b3"),
        ((WINDOW, FULL), {}, {}, "f2aa885f"),
        ((STATE, FULL), {}, {}, "804ec838"),
    ],
)
def test_an_ordinary_namespace_is_that_of_earlier_releases(specs, settings, fields, digest) -> None:
    made = engine()
    vars(made.model_config).update(fields)
    assert describe(made, cache(*specs), settings).name == f"vllm somebody/model {digest}"


def in_folder(folder, files: dict[str, bytes], served: str = "") -> Any:
    folder.mkdir()
    for name, content in files.items():
        (folder / name).write_bytes(content)
    made = engine()
    inner = {"_name_or_path": str(folder)}
    made.model_config.hf_config = ModelConfig(model_type="llama", text_config=inner)
    made.model_config.model = str(folder)
    made.model_config.served_model_name = served or str(folder)
    return made


@pytest.mark.parametrize("name", ["model", "Llama-3"])
@pytest.mark.parametrize(("named", "digest"), [("", "367e8342"), ("1", "c7e139b4")])
def test_a_local_models_namespace_is_stable_in_any_folder(tmp_path, name, named, digest) -> None:
    made = in_folder(tmp_path / name, {"model.safetensors": b"weights"})
    assert describe(made, cache(), {"weights_version": named}).name == f"vllm llama {digest}"


@pytest.mark.parametrize("named", ["", "1"])
def test_fine_tunes_have_a_namespace_each_even_under_one_version(tmp_path, named) -> None:
    base = bytes(1 << 22)
    tuned = base[: 3 << 20] + b"x" * (1 << 13) + base[(3 << 20) + (1 << 13) :]
    models = [
        {"model.safetensors": base},
        {"model.safetensors": tuned},
        {"model.safetensors": base, "modeling.py": b"code"},
    ]
    engines = [in_folder(tmp_path / str(at), files, "same") for at, files in enumerate(models)]
    names = {describe(each, cache(), {"weights_version": named}).name for each in engines}
    assert len(names) == len(models)


def test_the_served_name_tells_folders_without_weights_apart(tmp_path) -> None:
    served = {"a": "", "b": "", "c": "org/first", "d": "org/first", "e": "org/second"}
    engines = [in_folder(tmp_path / folder, {}, name) for folder, name in served.items()]
    models = [describe(each, cache(), {"weights_version": "1"}).model for each in engines]
    assert models == ["a", "b", "org/first", "org/first", "org/second"]


def test_hybrids_with_other_groups_share_nothing() -> None:
    turned = MambaSpec(**vars(STATE) | {"shapes": ((8, 3),)})
    caches = [
        (FULL,),
        (WINDOW,),
        (STATE,),
        (FULL, WINDOW),
        (WINDOW, FULL),
        (STATE, FULL),
        (turned, FULL),
    ]
    assert len({describe(engine(), cache(*specs)).name for specs in caches}) == len(caches)


def test_a_cache_is_described_alike_in_all_releases() -> None:
    assert describe(engine(), managed(FullAttentionManager)) == describe(engine(), cache())
    hybrid = managed(FullAttentionManager, SlidingWindowManager)
    assert describe(engine(), hybrid) == describe(engine(), cache(FULL, WINDOW))


@pytest.mark.parametrize(
    ("made", "settings", "named"),
    [
        (
            cache(FULL, ChunkedLocalAttentionSpec()),
            {},
            "FullAttentionSpec, ChunkedLocalAttentionSpec",
        ),
        (cache(MambaSpec(prefix_cacheable=False)), {}, "MambaSpec that vLLM does not let"),
        (managed(SinkFullAttentionManager), {}, "SinkFullAttentionManager"),
        (managed(), {}, "nothing"),
        (cache(FULL, STATE), {"pipeline": "int8"}, "int8 cannot quantise recurrent states"),
        (cache(FULL, STATE), {"split_heads": True}, "layer 1 has a MambaSpec without them"),
        (cache(FULL), {"split_heads": "false"}, "write true or false"),
    ],
)
def test_a_cache_that_cannot_be_restored_is_refused_by_name(made, settings, named) -> None:
    # 14: a hit counted though a part of it, in another pool, was gone.
    with pytest.raises(ConfigError, match=named):
        describe(engine(), made, settings)


def test_states_need_prefix_caching() -> None:
    plain = engine()
    plain.cache_config.enable_prefix_caching = False
    with pytest.raises(ConfigError, match="--enable-prefix-caching"):
        describe(plain, cache(FULL, STATE))


def test_split_heads_have_one_namespace_for_any_number_of_ranks() -> None:
    namespaces = set()
    for ranks in (1, 2, 8, 16):
        made, count = engine(), max(8 // ranks, 1)
        made.parallel_config.tensor_parallel_size = ranks
        blocks = cache(FullAttentionSpec(**FORM | {"num_kv_heads": count}))
        heads = [head for rank in range(ranks) for head in heads_of(made, blocks, rank)]
        assert heads == sorted([*range(8)] * max(ranks // 8, 1))
        told = {"tensor_rank": ranks - 1, "block_bytes": 64 * count}
        namespaces.add(describe(made, blocks, {"split_heads": True}, **told))
    assert len(namespaces) == 1


@pytest.mark.parametrize("model", ["org/[/red]m", 'it\'s "so"', "модель/模型 🦙", "a\x1b[31m\nb"])
def test_a_model_may_have_any_name(model: str) -> None:
    named = engine()
    named.model_config.model = model
    assert describe(named, cache()).model == model


def test_weights_that_nothing_names_are_refused() -> None:
    nameless = engine()
    nameless.model_config.hf_config = ModelConfig()
    with pytest.raises(ConfigError, match="weights_version"):
        describe(nameless, cache())


def test_engines_that_take_longer_prompts_may_place_tokens_elsewhere() -> None:
    # 3, 4: vLLM chooses the factors of such positions by the longest prompt that it takes.
    def described(rope_type: str, max_model_len: int) -> Namespace:
        made = engine()
        made.model_config.max_model_len = max_model_len
        made.model_config.hf_config.rope_parameters = {"rope_type": rope_type}
        return describe(made, cache())

    assert described("longrope", 4096) != described("longrope", 8192)
    assert described("yarn", 4096) == described("yarn", 8192)


def test_engines_that_prepare_images_otherwise_share_nothing() -> None:
    # 5: vLLM names an image by its pixels and the request's own options, not by the engine's.
    def described(options: dict[str, Any] | None) -> Namespace:
        made = engine()
        made.model_config.multimodal_config = SimpleNamespace(mm_processor_kwargs=options)
        return describe(made, cache())

    assert described({"image_mean": [0.5]}) != described({"image_mean": [0.4]})
    assert described(None) == describe(engine(), cache())


def one_group(*specs: Any) -> Any:
    """A cache whose one group has a layer for each specification."""
    made = managed(FullAttentionManager)
    (group,) = made.kv_cache_groups
    group.kv_cache_specs = {f"layer {number}": spec for number, spec in enumerate(specs)}
    group.layer_names = list(group.kv_cache_specs)
    return made


def with_layers(*layers: Any) -> Any:
    made = engine()
    by_name = {f"layer {number}": layer for number, layer in enumerate(layers)}
    made.compilation_config = SimpleNamespace(static_forward_context=by_name)
    return made


@pytest.mark.slow
@pytest.mark.parametrize("field", KEYED_OF_SPEC)
def test_the_form_of_each_layer_is_in_the_key(field: str) -> None:
    seconds = [FULL, *(FullAttentionSpec(**FORM | {field: value}) for value in (2, 3))]
    assert len({describe(engine(), one_group(FULL, second)) for second in seconds}) == 3


@pytest.mark.parametrize("field", ["dtype", "num_kv_heads", "head_size", "head_size_v"])
def test_the_heads_of_each_group_are_in_the_key(field: str) -> None:
    window = SlidingWindowSpec(**vars(WINDOW) | {field: 2})
    assert describe(engine(), cache(FULL, window)) != describe(engine(), cache(FULL, WINDOW))


def test_the_kernel_of_each_layer_is_in_the_key() -> None:
    def described(*kernels: str) -> Namespace:
        backends = [SimpleNamespace(get_name=kernel.__str__) for kernel in kernels]
        layers = [SimpleNamespace(get_attn_backend=lambda b=backend: b) for backend in backends]
        return describe(with_layers(*layers), one_group(FULL, FULL))

    assert described("a", "a") == describe(engine(), one_group(FULL, FULL))
    assert len({described("a", "a"), described("a", "b"), described("a", "c")}) == 3


@pytest.mark.parametrize("field", ["_k_scale", "_v_scale"])
def test_the_scales_of_each_layer_are_in_the_key(field: str) -> None:
    def described(scale: Any) -> Namespace:
        layer = SimpleNamespace(**{field: np.array(scale)})
        return describe(with_layers(None, layer), one_group(FULL, FULL))

    assert described(1.0) == describe(engine(), one_group(FULL, FULL))
    assert len({described(scale) for scale in (1.0, 0.5, [0.5, 0.5], [0.5, 0.25])}) == 4


@pytest.mark.parametrize(
    ("order", "heads", "element_bytes", "splits_heads", "is_reordered"),
    [
        ("by head", 4, 2, False, True),
        ("by token", 4, 1, False, True),
        ("by token", 4, 2, False, False),
        ("by head", 1, 2, False, False),
        ("by head", 4, 2, True, False),
    ],
)
def test_the_kernels_block_size_is_in_the_key_where_it_orders_the_bytes(
    order, heads, element_bytes, splits_heads, is_reordered
) -> None:
    blocks, settings = cache(), {"split_heads": splits_heads}
    blocks.num_blocks = 10

    def described(pieces: int) -> Namespace:
        tokens = 16 // pieces
        inner = (tokens * 8, 8) if order == "by head" else (8, heads * 8)
        tensor = SimpleNamespace(
            ndim=4,
            shape=(10 * pieces, heads, tokens, 8),
            stride=lambda: (heads * tokens * 8, *inner, 1),
            element_size=lambda: element_bytes,
        )
        return describe(engine(), blocks, settings, tensors={"layer 0": tensor})

    assert described(1) == describe(engine(), blocks, settings)
    assert len({described(pieces) for pieces in (1, 2, 4)}) == (3 if is_reordered else 1)


@pytest.mark.parametrize(
    ("fields", "settings", "named"),
    [
        ({"head_size": 132}, {"pipeline": "int8"}, "64 of torch.bfloat16, 132 of"),
        ({"head_size_v": 32}, {"pipeline": "int8"}, "heads of one type and size"),
        ({"dtype": "torch.uint8"}, {"pipeline": "int8"}, "heads of one type and size"),
        ({"num_kv_heads": 1}, {"split_heads": True}, "layer 1 has a FullAttentionSpec without"),
        ({"non_causal": True}, {}, "not causal"),
    ],
)
def test_a_layer_that_does_not_fit_is_refused_behind_the_first_too(fields, settings, named) -> None:
    with pytest.raises(ConfigError, match=named):
        describe(engine(), one_group(FULL, FullAttentionSpec(**FORM | fields)), settings)


def test_layers_with_unequal_numbers_of_heads_may_be_quantised() -> None:
    blocks = one_group(FULL, FullAttentionSpec(**FORM | {"num_kv_heads": 1}))
    assert describe(engine(), blocks, {"pipeline": "int8"}).head_dim == 64


def test_split_heads_refuses_a_draft_model_with_other_heads() -> None:
    made, draft = engine(), engine().model_config
    draft.use_mla = True
    made.speculative_config = SimpleNamespace(
        method="draft_model", draft_model_config=draft, use_eagle_block_drop=lambda: False
    )
    with pytest.raises(ConfigError, match="8 KV heads in the draft model too, but it has 1"):
        describe(made, cache(), {"split_heads": True})
