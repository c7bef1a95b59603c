"""Extensions of other devices: a program may import them, and is told that they are absent."""

from __future__ import annotations

import errno
import importlib

import pytest

from emulator.pyverbs.providers.efa import efa_enums, efadv
from emulator.pyverbs.providers.mlx5 import (
    dr_action,
    dr_domain,
    dr_matcher,
    dr_rule,
    dr_table,
    mlx5_enums,
    mlx5_vfio,
    mlx5dv,
    mlx5dv_dmabuf,
    mlx5dv_flow,
    mlx5dv_objects,
    mlx5dv_sched,
)
from emulator.pyverbs.pyverbs_error import PyverbsRDMAError

OBJECTS = [
    (dr_action, "DrActionDrop"),
    (dr_domain, "DrDomain"),
    (dr_matcher, "DrMatcher"),
    (dr_rule, "DrRule"),
    (dr_table, "DrTable"),
    (efadv, "SRDQP"),
    (mlx5_vfio, "Mlx5VfioContext"),
    (mlx5dv, "Mlx5PP"),
    (mlx5dv_dmabuf, "Mlx5DmaBufMR"),
    (mlx5dv_flow, "Mlx5Flow"),
    (mlx5dv_objects, "Mlx5DvQP"),
    (mlx5dv_sched, "Mlx5dvSchedNode"),
]


@pytest.mark.parametrize(("module", "name"), OBJECTS, ids=lambda value: str(value))
def test_an_object_is_there_by_name_and_cannot_be_made(module: object, name: str) -> None:
    absent = getattr(module, name)
    assert getattr(importlib.import_module(absent.__module__), name) is absent
    with pytest.raises(PyverbsRDMAError, match=name) as caught:
        absent(1, flags=2)
    assert caught.value.error_code == errno.EOPNOTSUPP


def test_attributes_can_be_written_down() -> None:
    assert mlx5dv_sched.Mlx5dvSchedAttr(bw_share=1).options == {"bw_share": 1}


def test_numbers_are_those_of_the_interface() -> None:
    assert mlx5_enums.mlx5dv_dc_type.MLX5DV_DCTYPE_DCI == 2
    assert mlx5_enums.MLX5DV_QP_CREATE_DISABLE_SCATTER_TO_CQE == 8
    assert mlx5_enums._MLX5DV_UAR_ALLOC_TYPE_NC == 1
    assert mlx5_enums.MLX5_CQE_INVALID == 15
    assert efa_enums.EFADV_QP_DRIVER_TYPE_SRD == 0


def test_flags_are_told_by_name() -> None:
    assert mlx5dv.dc_type_to_str(2) == "MLX5DV_DCTYPE_DCI"
    assert mlx5dv.dc_type_to_str(0) == ""
