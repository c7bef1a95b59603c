"""The drop-in refuses what libmlx5 refuses, with its errnos, and names the remedy."""

from errno import EEXIST, EINVAL, ENOENT, ENOMEM, EOPNOTSUPP

import pytest
from cryptography.hazmat.primitives.keywrap import aes_key_wrap

import emulator.pyverbs
from emulator.engines.keys import CREDENTIAL, IMPORT_KEY
from emulator.pyverbs import libibverbs_enums as e
from emulator.pyverbs.device import Context
from emulator.pyverbs.pd import PD
from emulator.pyverbs.providers.mlx5 import mlx5_enums as dv
from emulator.pyverbs.providers.mlx5.mlx5dv import (
    Mlx5Context,
    Mlx5DVContextAttr,
    Mlx5DVQPInitAttr,
    Mlx5QP,
)
from emulator.pyverbs.providers.mlx5.mlx5dv_crypto import (
    Mlx5CryptoAttr,
    Mlx5CryptoExtLoginAttr,
    Mlx5CryptoLogin,
    Mlx5CryptoLoginAttr,
    Mlx5DEK,
    Mlx5DEKInitAttr,
)
from emulator.pyverbs.providers.mlx5.mlx5dv_mkey import (
    Mlx5Mkey,
    Mlx5MrInterleaved,
    Mlx5SigBlockAttr,
    Mlx5SigBlockDomain,
    Mlx5SigCrc,
    Mlx5SigT10Dif,
)
from emulator.pyverbs.pyverbs_error import PyverbsUserError
from emulator.pyverbs.qp import QPAttr, QPCap
from emulator.pyverbs.wr import SGE
from kvlane.transport.verbs.enums import WrOpcode
from tests.support.rdma.pyverbs_endpoints import Endpoint, refused
from tests.support.rdma.pyverbs_mkeys import (
    ALL_ENGINES,
    DEVICE,
    INLINE,
    KEY,
    CardEndpoint,
    card_pair,
    explained,
)

ACCESS = ("access_flags", 1)
RANGE, ENTRY = SGE(0, 512, 0), Mlx5MrInterleaved(0, 512, 0, 0)
CRC, DIF = Mlx5SigBlockDomain(1, crc=Mlx5SigCrc()), Mlx5SigBlockDomain(dif=Mlx5SigT10Dif())
WRAPPED_CREDENTIAL = aes_key_wrap(IMPORT_KEY, CREDENTIAL)


@pytest.fixture
def card():
    with emulator.pyverbs.devices(like="bluefield-3"):
        yield


def on_wire(*arguments, **options):
    return "sig_block", Mlx5SigBlockAttr(wire=Mlx5SigBlockDomain(*arguments, **options))


def test_a_wrong_configuration_fails_its_batch_and_leaves_the_queue_usable(card):
    owner, _peer = card_pair(ALL_ENGINES)
    dek = owner.new_dek()

    def crypto(**options):
        return "crypto", Mlx5CryptoAttr(**{"dek": dek, **options})

    both = "sig_block", Mlx5SigBlockAttr(CRC, DIF)
    for code, text, *setters in [
        (EINVAL, "access is set twice", ACCESS, ACCESS),
        (EINVAL, "layout is set twice", ("layout_list", []), ("layout_interleaved", 1, [ENTRY])),
        (EINVAL, "signature is set twice", both, both),
        (EINVAL, "crypto is set twice", crypto(), crypto()),
        (EINVAL, "access_flags has", ("access_flags", e.IBV_ACCESS_MW_BIND)),
        (ENOMEM, "takes 9 entries, and the mkey has 8", ("layout_list", [RANGE] * 9)),
        (ENOMEM, "takes 9 entries", ("layout_interleaved", 1, [ENTRY] * 8)),
        (EINVAL, "repeat_count is 0", ("layout_interleaved", 0, [ENTRY])),
        (EINVAL, "stride", ("layout_interleaved", 1, [Mlx5MrInterleaved(0, 1, 65535, 0)])),
        (EINVAL, "4294967296 bytes", ("layout_interleaved", 1 << 23, [ENTRY]), crypto()),
        (EINVAL, "no domain", ("sig_block", Mlx5SigBlockAttr())),
        (EINVAL, "copy mask", ("sig_block", Mlx5SigBlockAttr(CRC, DIF, flags=1))),
        (EINVAL, "block_size is 5; use 0 to 4", on_wire(1, crc=Mlx5SigCrc(), block_size=5)),
        (EINVAL, "sig_type is 2", on_wire(2)),
        (EINVAL, "pass dif", on_wire(0, crc=Mlx5SigCrc())),
        (EINVAL, "crc_type is 3", on_wire(1, crc=Mlx5SigCrc(3))),
        (EINVAL, "use 0 or 0xf{16}", on_wire(1, crc=Mlx5SigCrc(2, 0xFFFFFFFF))),
        (EINVAL, "seed is 0x1", on_wire(dif=Mlx5SigT10Dif(bg=1))),
        (EINVAL, "bits 0x8", on_wire(dif=Mlx5SigT10Dif(flags=8))),
        (EINVAL, "crypto_standard is 1", crypto(crypto_standard=1)),
        (EINVAL, "order is 2", crypto(signature_crypto_order=2)),
        (EINVAL, "data_unit_size is 5", crypto(data_unit_size=5)),
        (EINVAL, "pass dek", crypto(dek=None)),
        (EINVAL, "between fields", both, crypto(encrypt_on_tx=True)),
        (EINVAL, "between fields", both, crypto(signature_crypto_order=1)),
    ]:
        explained(lambda setters=setters: owner.post_setters(*setters), code, text)
    explained(lambda: owner.post_setters(flags=0), EOPNOTSUPP, "add IBV_SEND_INLINE")
    explained(lambda: owner.post_setters(conf_flags=2), EOPNOTSUPP, "conf_flags")
    explained(lambda: owner.post_setters(ACCESS, count=2), EINVAL, "1 more setters")
    explained(lambda: owner.post_setters(ACCESS, count=0), EINVAL, "no configuration awaits")
    assert owner.cq.poll()[0] == 0
    owner.configure(both, crypto(), ("layout_list", [owner.sge(0, 516)] * 8))
    dek.close()
    explained(lambda: owner.post_setters(crypto()), EINVAL, "DEK is closed")
    owner.mkey.close()
    explained(owner.post_setters, EINVAL, "mkey is closed")


def test_an_engine_needs_its_flag(card):
    owner, _peer = card_pair(dv.MLX5DV_MKEY_INIT_ATTR_FLAGS_INDIRECT)
    explained(lambda: owner.post_setters(("crypto", Mlx5CryptoAttr())), EINVAL, "FLAGS_CRYPTO")
    explained(lambda: owner.post_setters(on_wire()), EINVAL, "FLAGS_BLOCK_SIGNATURE")
    explained(owner.mkey.mkey_check, EINVAL, "FLAGS_BLOCK_SIGNATURE")
    for flags in 0, 8:
        explained(lambda flags=flags: Mlx5Mkey(owner.pd, flags, 1), EOPNOTSUPP, "flags")


def test_a_request_without_inline_bytes_has_room_for_four_entries(card):
    owner, _peer = card_pair(inline_bytes=0)
    four = "layout_list", [owner.sge(0, 516)] * 4
    owner.configure(four)
    for setters in [("layout_list", [RANGE] * 5)], [four, ("sig_block", Mlx5SigBlockAttr(CRC))]:
        explained(lambda s=setters: owner.post_setters(*s), ENOMEM, "raise max_inline_data")


def test_only_mlx5s_calls_configure_an_mkey(card):
    owner, _peer = card_pair()
    refused(lambda: owner.qp.post_send(owner.send_wr(WrOpcode.CONFIGURE_MKEY)), EINVAL)
    owner.qp.wr_start()
    owner.qp.wr_flags = INLINE
    owner.qp.wr_mr_list(owner.mkey, 1, [RANGE])
    owner.qp.wr_set_sge(RANGE)
    explained(owner.qp.wr_complete, EINVAL, "takes no data")
    explained(lambda: owner.qp.cancel_posted_send_wrs(1), EINVAL, "not in SQD")


def test_a_feature_that_is_not_emulated_fails_as_on_a_card_without_it(card):
    end = CardEndpoint()
    for kind, code, text, *own in [
        (e.IBV_QPT_RC, EOPNOTSUPP, "comp_mask", dv.MLX5DV_QP_INIT_ATTR_MASK_DC),
        (e.IBV_QPT_RC, EOPNOTSUPP, "create_flags", 1, dv.MLX5DV_QP_CREATE_OOO_DP),
        (e.IBV_QPT_RC, EOPNOTSUPP, "send_ops_flags", 4, 0, None, dv.MLX5DV_QP_EX_WITH_MEMCPY),
        (e.IBV_QPT_UC, EOPNOTSUPP, "only RC", 4, 0, None, dv.MLX5DV_QP_EX_WITH_MR_LIST),
        (e.IBV_QPT_RC, EINVAL, "choose one", 1, 24),
    ]:
        attributes = end.init_attr(kind), Mlx5DVQPInitAttr(*own)
        explained(lambda attributes=attributes: Mlx5QP(end.context, *attributes), code, text)
    end.qp.wr_start()
    end.qp.wr_memcpy(0, 0, 0, 0, 1)
    explained(end.qp.wr_complete, EOPNOTSUPP, "not emulated")
    refused(lambda: Mlx5QP.query_lag_port(end.qp), EOPNOTSUPP)
    refused(lambda: Mlx5Context(Mlx5DVContextAttr(), DEVICE).devx_query_eqn(0), EOPNOTSUPP)


def test_a_card_without_engines_names_the_option():
    with emulator.pyverbs.devices(like="connectx"):
        context = Mlx5Context(Mlx5DVContextAttr(dv.MLX5DV_CONTEXT_FLAGS_DEVX), DEVICE)
        caps, pd = context.query_mlx5_device(), PD(context)
        assert (caps.comp_mask, any(caps.crypto_caps.values())) == (0, False)
        for call in (
            CardEndpoint,
            lambda: Mlx5Mkey(pd, 1, 1),
            lambda: Mlx5DEK(context, Mlx5DEKInitAttr(pd, 0)),
            lambda: Mlx5Context.crypto_login(context, Mlx5CryptoLoginAttr(WRAPPED_CREDENTIAL)),
        ):
            explained(call, EOPNOTSUPP, "pass --like bluefield-3")
    with emulator.pyverbs.devices(), pytest.raises(PyverbsUserError, match="not an MLX5 device"):
        Mlx5Context(Mlx5DVContextAttr(), "kvlane0")


def test_a_device_has_the_ids_and_limits_of_its_profile(card):
    told = Context(name=DEVICE).query_device()
    assert (told.vendor_id, told.vendor_part_id) == (0x02C9, 0xA2DC)
    assert (told.max_qp_wr, told.max_sge, told.max_qp_rd_atom) == (32768, 30, 16)
    end = Endpoint(DEVICE, cap=QPCap(2048, 32768, 30, 30))
    explained(lambda: Endpoint(DEVICE, cap=QPCap(1, 1, 31, 1)), EINVAL, "use 0 to 30")
    attr = QPAttr()
    attr.max_dest_rd_atomic = 17
    explained(lambda: end.qp.to_rtr(attr), EINVAL, "use 0 to 16")


def test_a_plaintext_card_refuses_wrapped_and_malformed_keys(card):
    end = CardEndpoint()
    caps = Mlx5Context(Mlx5DVContextAttr(), DEVICE).query_mlx5_device().crypto_caps
    assert (caps["crypto_engines"], caps["wrapped_import_method"], caps["flags"]) == (7, 0, 1)
    explained(lambda: end.new_dek(comp_mask=0), EINVAL, "not logged in")
    explained(lambda: end.new_dek(KEY[:32]), EINVAL, "32 bytes; pass 64")
    explained(lambda: end.new_dek(bytes(64)), EINVAL, "equals the tweak key")
    for name in "key_size", "key_purpose", "comp_mask":
        explained(lambda name=name: end.new_dek(**{name: 2}), EINVAL, name)
    dek = end.new_dek(opaque=b"note")
    assert dek.query().opaque == b"note"
    end.pd.close()
    explained(dek.query, EINVAL, "closed")
    explained(end.mkey.mkey_check, EINVAL, "closed")


def test_a_wrapped_key_needs_the_one_login_and_outlasts_it():
    with emulator.pyverbs.devices(like="bluefield-3", key_import="wrapped"):
        end, key = CardEndpoint(), aes_key_wrap(IMPORT_KEY, KEY)
        context, attr = end.context, Mlx5CryptoExtLoginAttr(WRAPPED_CREDENTIAL, 48)
        explained(end.new_dek, EINVAL, "only wrapped keys")
        for length, text in (48, "does not unwrap"), (40, "credential_len"):
            wrong = Mlx5CryptoExtLoginAttr(bytes(48), length)
            explained(lambda wrong=wrong: Mlx5CryptoLogin(context, wrong), EINVAL, text)
        with Mlx5CryptoLogin(context, attr) as login:
            assert login.query() == dv.MLX5DV_CRYPTO_LOGIN_STATE_VALID
            dek = end.new_dek(key, crypto_login=login)
            refused(lambda: Mlx5CryptoLogin(context, attr), EEXIST)
            old = Mlx5CryptoLoginAttr(WRAPPED_CREDENTIAL)
            refused(lambda: Mlx5Context.crypto_login(context, old), EEXIST)
            refused(lambda: Mlx5Context.crypto_logout(context), ENOENT)
        explained(lambda: end.new_dek(key, crypto_login=login), EINVAL, "login is closed")
        explained(dek.query, EINVAL, "needs a login")
        Mlx5Context.crypto_login(context, old)
        assert dek.query().state == dv.MLX5DV_DEK_STATE_READY
