"""Direct verbs of ConnectX devices: contexts and queue pairs. Other classes are names only."""

from __future__ import annotations

from collections.abc import Callable
from enum import IntFlag

from emulator.pyverbs._absent import declare_absent
from emulator.pyverbs.providers.mlx5 import mlx5_enums
from emulator.pyverbs.providers.mlx5._context import Mlx5Context as Mlx5Context
from emulator.pyverbs.providers.mlx5._context import Mlx5DVContext as Mlx5DVContext
from emulator.pyverbs.providers.mlx5._context import Mlx5DVContextAttr as Mlx5DVContextAttr
from emulator.pyverbs.providers.mlx5._queue_pair import Mlx5DVQPInitAttr as Mlx5DVQPInitAttr
from emulator.pyverbs.providers.mlx5._queue_pair import Mlx5QP as Mlx5QP

declare_absent(
    __name__,
    "Mlx5DVCQInitAttr Mlx5DVDCInitAttr Mlx5DCIStreamInitAttr Mlx5CQ Mlx5DevxObj Mlx5UMEM Mlx5UAR "
    "Mlx5Cqe64 Wqe WqeCtrlSeg WqeDataSeg Mlx5DVPortAttr Mlx5VAR Mlx5PP Mlx5DmOpAddr "
    "Mlx5DevxMsiVector Mlx5DevxEq WqeSeg",
)


def _names_in(flags: type[IntFlag]) -> Callable[[int], str]:
    def text(value: int) -> str:
        """Names of the flags that are set."""
        return ", ".join(name for name, flag in flags.__members__.items() if flag & value)

    return text


context_comp_mask_to_str = _names_in(mlx5_enums.mlx5dv_context_comp_mask)
context_flags_to_str = _names_in(mlx5_enums.mlx5dv_context_flags)
cqe_comp_to_str = _names_in(mlx5_enums.mlx5dv_cqe_comp_res_format)
dc_type_to_str = _names_in(mlx5_enums.mlx5dv_dc_type)
qp_comp_mask_to_str = _names_in(mlx5_enums.mlx5dv_qp_init_attr_mask)
qp_create_flags_to_str = _names_in(mlx5_enums.mlx5dv_qp_create_flags)
send_ops_flags_to_str = _names_in(mlx5_enums.mlx5dv_qp_create_send_ops_flags)
swp_to_str = _names_in(mlx5_enums.mlx5dv_sw_parsing_offloads)
tunnel_offloads_to_str = _names_in(mlx5_enums.mlx5dv_tunnel_offloads)
