"""Tells which variant of FP8 this host's devices have."""

from __future__ import annotations

import torch


def has_fnuz() -> bool:
    """Whether they have AMD's variant, by the rule of vLLM and SGLang."""
    if not torch.version.hip or not torch.cuda.is_available():
        return False
    return "gfx94" in torch.cuda.get_device_properties(0).gcnArchName
