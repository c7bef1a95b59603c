"""The terms that kvlane's adapter in LMCache's server shares with its plugin in vLLM.

The adapter adds a mark to the server's list of features, which changes with each clear and each
start. The plugin then empties vLLM's prefix cache, and sends the new mark with later requests.
"""

from __future__ import annotations

from host_driver.integrations.packed_records import NVFP4_SETTING
from kvlane.errors import ConfigError

MARK = "kvlane.generation"
"""The beginning of each mark, and their key in a request's settings, which no client can set."""

_PACKED_NAMES = ("fp4", "quant", "per_token_head")


def require_plain_heads(kv_dtype: str) -> None:
    """Refuse a cache that packs scales into its heads, because LMCache does not tell where."""
    if kv_dtype != NVFP4_SETTING and any(name in kv_dtype for name in _PACKED_NAMES):
        raise ConfigError(
            f"LMCache's objects of {kv_dtype} cannot be tested for NaN; use another "
            f"--kv-cache-dtype, or kvlane's connector for vLLM"
        )
