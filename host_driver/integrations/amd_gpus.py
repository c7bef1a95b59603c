"""Tells AMD's generations of GPUs apart, which differ in FP8 and in the layout of indices."""

from __future__ import annotations

import torch


def amd_generation() -> str:
    """Return the architecture of this host's devices, such as ``gfx942``; "" for other makers."""
    if not torch.version.hip or not torch.cuda.is_available():
        return ""
    # Features such as ":xnack-" follow it, and change no byte.
    return str(torch.cuda.get_device_properties(0).gcnArchName).partition(":")[0]


def has_fnuz() -> bool:
    """Whether they have AMD's variant of FP8, by the rule of vLLM and SGLang."""
    return "gfx94" in amd_generation()
