"""Contexts of ConnectX devices, and the capabilities that they report."""

from __future__ import annotations

import errno
from dataclasses import dataclass

from emulator.engines.keys import WRAPPED
from emulator.engines.state import MAX_DEKS
from emulator.nic.profiles import CONNECTX
from emulator.pyverbs._absent import absent_call
from emulator.pyverbs._structure import text_lines, u32, u64
from emulator.pyverbs.base import PyverbsObject, explained
from emulator.pyverbs.device import Context, FdArr
from emulator.pyverbs.providers.mlx5 import mlx5_enums as dv
from emulator.pyverbs.providers.mlx5._refusals import require_flags
from emulator.pyverbs.providers.mlx5.mlx5dv_crypto import Mlx5CryptoLoginAttr, logins_of
from emulator.pyverbs.pyverbs_error import PyverbsUserError

_USUAL_MASK = -1


@dataclass(eq=False, repr=False)
class Mlx5DVContextAttr(PyverbsObject):
    """The attributes for opening a device."""

    flags: int = u32(0)
    comp_mask: int = u64(0)
    fds: FdArr | None = None

    def __str__(self) -> str:
        return text_lines(("flags", self.flags), ("comp_mask", self.comp_mask), width=20)


def _zeros(names: str) -> dict[str, int]:
    return dict.fromkeys(names.split(), 0)


class Mlx5DVContext(PyverbsObject):
    """The capabilities of a ConnectX device; 0 marks an unsupported feature."""

    version = flags = comp_mask = tunnel_offload_caps = max_dynamic_bfregs = 0
    max_clock_info_update_nsec = flow_action_flags = dc_odp_caps = num_lag_ports = 0
    max_wr_memcpy_length = max_dc_rd_atom = max_dc_init_rd_atom = 0

    def __init__(self) -> None:
        self.cqe_comp_caps = _zeros("max_num supported_format")
        self.sw_parsing_caps = _zeros("sw_parsing_offloads supported_qpts")
        self.striding_rq_caps = _zeros(
            "min_single_stride_log_num_of_bytes max_single_stride_log_num_of_bytes "
            "min_single_wqe_log_num_of_strides max_single_wqe_log_num_of_strides supported_qpts"
        )
        self.dci_streams_caps = _zeros("max_log_num_concurent max_log_num_errored")
        self.ooo_recv_wrs_caps = _zeros("max_rc max_xrc max_dct max_ud max_uc")
        self.crypto_caps = _zeros(
            "failed_selftests crypto_engines wrapped_import_method log_max_num_deks flags"
        )

    def __str__(self) -> str:
        return text_lines(
            ("Version", self.version),
            ("Flags", self.flags),
            ("comp mask", self.comp_mask),
            *self.crypto_caps.items(),
        )


def _crypto_caps(*, is_wrapped: bool) -> dict[str, int]:
    operational = dv.MLX5DV_CRYPTO_CAPS_WRAPPED_CRYPTO_OPERATIONAL * is_wrapped
    return {
        "crypto_engines": sum(dv.mlx5dv_crypto_engines_caps),
        "wrapped_import_method": dv.MLX5DV_CRYPTO_WRAPPED_IMPORT_METHOD_CAP_AES_XTS * is_wrapped,
        "log_max_num_deks": MAX_DEKS.bit_length() - 1,
        "flags": int(dv.MLX5DV_CRYPTO_CAPS_CRYPTO | operational),
    }


class Mlx5Context(Context):
    """An open ConnectX or BlueField. As in pyverbs, the static methods take any context."""

    def __init__(self, attr: Mlx5DVContextAttr, name: str = "") -> None:
        with explained(f"Failed to open mlx5 context on {name}"):
            require_flags("flags", attr.flags, dv.MLX5DV_CONTEXT_FLAGS_DEVX)
            require_flags("comp_mask", attr.comp_mask, 0, errno.EOPNOTSUPP)
        super().__init__(name=name)
        if self.limits.vendor_id != CONNECTX.vendor_id:
            self.close()
            raise PyverbsUserError("This is not an MLX5 device; pass --like bluefield-3")

    def query_mlx5_device(self, comp_mask: int = _USUAL_MASK) -> Mlx5DVContext:
        """Return the capabilities that ``comp_mask`` asks for; its own says which are filled."""
        self._require_open(f"Failed to query mlx5 device {self.name}.")
        caps, crypto = Mlx5DVContext(), int(dv.MLX5DV_CONTEXT_MASK_CRYPTO_OFFLOAD)
        if self.port.engines is None:
            return caps
        signatures = 0 if comp_mask == _USUAL_MASK else dv.MLX5DV_CONTEXT_MASK_SIGNATURE_OFFLOAD
        caps.comp_mask = int(comp_mask) & int(crypto | signatures)
        if caps.comp_mask & crypto:
            caps.crypto_caps |= _crypto_caps(is_wrapped=self.port.config.key_import == WRAPPED)
        return caps

    @staticmethod
    def crypto_login(ctx: Context, login_attr: Mlx5CryptoLoginAttr) -> None:
        """Log a context in, so that it can load wrapped keys."""
        with explained("Failed to create crypto login session"):
            logins = logins_of(ctx)
            logins.begin(logins.of_context, login_attr)

    @staticmethod
    def query_login_state(ctx: Context) -> int:
        """Return the state of the login of ``crypto_login``."""
        with explained("Failed to query the crypto login session state"):
            if logins_of(ctx).of_context.is_valid:
                return int(dv.MLX5DV_CRYPTO_LOGIN_STATE_VALID)
        return int(dv.MLX5DV_CRYPTO_LOGIN_STATE_NO_LOGIN)

    @staticmethod
    def crypto_logout(ctx: Context) -> None:
        """End the login of ``crypto_login``. Keys stay."""
        with explained("Failed to logout from crypto login session"):
            logins_of(ctx).of_context.end()

    query_mlx5_port = absent_call("Failed to query dv port")
    reserved_qpn_alloc = reserved_qpn_dealloc = absent_call("Reserving a QP number")
    devx_general_cmd = devx_query_eqn = absent_call("DevX")
    device_timestamp_to_ns = absent_call("Failed to get the clock info")
    get_data_direct_sysfs_path = absent_call("Data direct")
