"""The ``pipeline`` setting of all engines, and the rules for a pipeline that quantises.

An engine makes keys before it has a connection, so its root key follows from the setting.
"""

from __future__ import annotations

from dataclasses import replace

from host_driver.config import DriverConfig
from host_driver.offload.capabilities import pipeline_root
from kvlane.codecs.steps import DTYPES, QUANTISE, is_custom, parse_pipeline
from kvlane.errors import ConfigError
from kvlane.keys import root_key
from kvlane.namespace import Namespace


def with_pipeline(config: DriverConfig, pipeline: str) -> DriverConfig:
    """Return the driver's settings with an engine's ``pipeline``, if that is set."""
    if pipeline == "":
        return config
    if config.pipeline not in ("", pipeline):
        raise ConfigError(
            f"pipeline is {pipeline!r}, but the driver's is {config.pipeline!r}; set only one"
        )
    return replace(config, pipeline=pipeline)


def quantiser_of(pipeline: str) -> str:
    """Return the pipeline's lossy or custom step, or "" if it has none."""
    return parse_pipeline(pipeline).get(QUANTISE, "")


def element_type(namespace: Namespace) -> str:
    """Return the type of a block's elements, which engines write first in ``kv_dtype``."""
    return namespace.kv_dtype.partition(" ")[0]


def engine_root(namespace: Namespace, salt: bytes, pipeline: str) -> bytes:
    """Return the ``root_key`` that a connection with this pipeline has."""
    return pipeline_root(root_key(namespace, salt), pipeline)


def require_quantisable(namespace: Namespace, pipeline: str) -> None:
    """Refuse to quantise blocks that do not consist of 16-bit floats."""
    step = quantiser_of(pipeline)
    if step and not is_custom(step) and element_type(namespace) not in DTYPES:
        raise ConfigError(
            f"{step} quantises only {' or '.join(DTYPES)}, but this cache's kv_dtype is "
            f"{element_type(namespace) or 'not set'}; choose such a type, or remove {step} from "
            f"pipeline"
        )


def require_same_quantiser(asked: str, granted: str) -> None:
    """Refuse a lossy step that the agent adds: its blocks would get the keys of exact ones."""
    if quantiser_of(asked) != quantiser_of(granted):
        raise ConfigError(
            f"the agent applies {granted!r} to this namespace, but the engine's pipeline is "
            f"{asked!r}; name the same quantisation in both"
        )
