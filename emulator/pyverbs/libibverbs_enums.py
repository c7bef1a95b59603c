"""Constants of libibverbs under their pyverbs names.

As in Cython, every enum member is also an attribute of this module. Enums with negative values are
``IntEnum``; all others are ``IntFlag``, even where combining members makes no sense.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from emulator.pyverbs._enums_device import *  # noqa: F403
from emulator.pyverbs._enums_queues import *  # noqa: F403

IBV_LINK_LAYER_UNSPECIFIED = 0
IBV_LINK_LAYER_INFINIBAND = 1
IBV_LINK_LAYER_ETHERNET = 2
IBV_QPF_GRH_REQUIRED = 1
IBV_WC_STANDARD_FLAGS = 0x7F
_IBV_DEVICE_RAW_SCATTER_FCS = 1 << 34
_IBV_DEVICE_PCI_WRITE_END_PADDING = 1 << 36
_IBV_ALLOCATOR_USE_DEFAULT = (1 << 64) - 1
"""A parent domain's allocator returns this value to leave the allocation to the library."""
_IBV_ADVISE_MR_ADVICE_PREFETCH = 0
_IBV_ADVISE_MR_ADVICE_PREFETCH_WRITE = 1
_IBV_ADVISE_MR_ADVICE_PREFETCH_NO_FAULT = 2
_IBV_ADVISE_MR_FLAG_FLUSH = 1

if TYPE_CHECKING:

    def __getattr__(name: str) -> int:
        """Declare the enum members to type checkers."""


else:
    for _name in [name for name in globals() if name.startswith("ibv_")]:
        globals().update(globals()[_name].__members__)
    __all__ = sorted(name for name in globals() if name.lower().startswith("ibv_"))
