"""The fields of the installed vLLM that could change a block, and the verdict on each."""

from __future__ import annotations

import configparser
import pkgutil
from dataclasses import fields, is_dataclass
from importlib import import_module
from pathlib import Path

import vllm.config
from vllm import envs
from vllm.lora.request import LoRARequest
from vllm.multimodal.inputs import MultiModalFeatureSpec
from vllm.pooling_params import PoolingParams
from vllm.sampling_params import SamplingParams
from vllm.v1 import kv_cache_interface
from vllm.v1.request import Request

VERDICTS_FILE = Path(__file__).with_name("judged_fields.txt")


def installed_fields() -> dict[str, set[str]]:
    """Return the fields of each class, and the environment variables without ``VLLM_``."""
    found = {kind.__name__: {each.name for each in fields(kind)} for kind in _config_classes()}
    for kind in (LoRARequest, PoolingParams, SamplingParams):
        found[kind.__name__] = set(kind.__struct_fields__)
    specs = [kind for kind in vars(kv_cache_interface).values() if _is_spec(kind)]
    return found | {
        "KVCacheSpec": {each.name for kind in specs for each in fields(kind)},
        "MultiModalFeatureSpec": {each.name for each in fields(MultiModalFeatureSpec)},
        "Request": set(vars(Request("", [1], SamplingParams(), None))),
        "environment": {name.removeprefix("VLLM_") for name in envs.environment_variables},
    }


def verdicts() -> dict[str, dict[str, list[str]]]:
    """Return the judged fields by class and verdict."""
    parser = configparser.ConfigParser()
    parser.read_string(VERDICTS_FILE.read_text())
    return {
        kind: {verdict: names.split() for verdict, names in parser[kind].items()}
        for kind in parser.sections()
    }


def _config_classes() -> list[type]:
    names = [each.name for each in pkgutil.iter_modules(vllm.config.__path__, "vllm.config.")]
    return [
        kind
        for name in names
        for kind in vars(import_module(name)).values()
        if isinstance(kind, type) and is_dataclass(kind) and kind.__module__ == name
    ]


def _is_spec(kind: object) -> bool:
    return isinstance(kind, type) and issubclass(kind, kv_cache_interface.KVCacheSpec)
