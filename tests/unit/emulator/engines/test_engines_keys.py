"""Data encryption keys and logins."""

from __future__ import annotations

import errno
from collections.abc import Iterator
from contextlib import contextmanager

import pytest
from cryptography.hazmat.primitives.keywrap import aes_key_wrap

from emulator.engines.keys import PLAINTEXT, WRAPPED, DekTable, Login, key_bytes
from emulator.engines.state import MAX_DEKS
from kvlane.errors import CapacityError
from kvlane.transport.verbs.enums import WcStatus, WrOpcode
from tests.support.roce.mkey_model import Cipher, MkeyModel
from tests.support.roce.mkey_pair import KEY, EnginePair, Mkey
from tests.support.roce.roce_work import towards, work

CREDENTIAL = aes_key_wrap(bytes(16), bytes(40))
WRAPPED_KEY = aes_key_wrap(bytes(16), KEY)
TAG = b"\xf1\xf2\xf3\xf4\xf5\xf6\xf7\xf8"


@contextmanager
def refused(number: int, text: str) -> Iterator[None]:
    with pytest.raises(OSError, match=text) as caught:
        yield
    assert caught.value.errno == number


def logged_in() -> Login:
    login = Login(WRAPPED)
    login.begin(0, 0, CREDENTIAL)
    return login


@pytest.mark.parametrize("bits", [128, 256])
@pytest.mark.parametrize("has_tag", [False, True])
@pytest.mark.parametrize("is_wrapped", [False, True])
def test_each_form_of_key_encrypts_also_after_its_login(
    bits: int, has_tag: bool, is_wrapped: bool
) -> None:
    pair, model = EnginePair(), MkeyModel(Cipher(KEY[: bits // 4]))
    mkey, deks = Mkey.over(pair.a, model, bytes(512)), pair.a.engines.deks
    given, login = KEY[: bits // 4] + TAG * has_tag, None
    if is_wrapped:
        deks.key_import, given, login = WRAPPED, aes_key_wrap(bytes(16), given), logged_in()
    assert len(given) == key_bytes(bits, has_tag=has_tag, is_wrapped=is_wrapped)
    dek = deks.create(1, given, has_tag=has_tag, login=login)
    if login:
        login.end()
    target = pair.b.region(512)
    configure = mkey.configuration(dek=dek, key_tag=int.from_bytes(TAG, "little", signed=True))
    write = work(WrOpcode.RDMA_WRITE, [mkey.part(0, 512)], **towards(target))
    assert pair.finish(pair.a, configure, write) == [WcStatus.SUCCESS] * 2
    assert target.data.tobytes() == model.transmit(bytes(512)).data


def test_a_device_takes_keys_of_one_import_method() -> None:
    with refused(errno.EINVAL, "only plaintext keys"):
        DekTable(PLAINTEXT).create(1, WRAPPED_KEY, has_tag=False, login=logged_in())
    with refused(errno.EINVAL, "only wrapped keys"):
        DekTable(WRAPPED).create(1, KEY, has_tag=False, login=None)
    with refused(errno.EINVAL, "takes plaintext keys"):
        Login(PLAINTEXT).begin(0, 0, CREDENTIAL)


def test_a_wrapped_key_needs_a_login_and_the_import_key() -> None:
    with refused(errno.EINVAL, "needs a login"):
        DekTable(WRAPPED).create(1, WRAPPED_KEY, has_tag=False, login=Login(WRAPPED))
    with refused(errno.EINVAL, "does not unwrap"):
        DekTable(WRAPPED).create(1, aes_key_wrap(KEY[:16], KEY), has_tag=False, login=logged_in())


@pytest.mark.parametrize(
    ("key", "text"), [(KEY[:48], "48 bytes"), (b"", "0 bytes"), (bytes(32), "equals")]
)
def test_a_key_has_two_different_halves_of_16_or_32_bytes(key: bytes, text: str) -> None:
    with refused(errno.EINVAL, text):
        DekTable(PLAINTEXT).create(1, key, has_tag=False, login=None)


@pytest.mark.parametrize(
    ("ids", "credential", "text"),
    [
        ((1, 0), CREDENTIAL, "unknown"),
        ((0, 1), CREDENTIAL, "unknown"),
        ((0, 0), bytes(48), "does not unwrap"),
        ((0, 0), CREDENTIAL[:13], "does not unwrap"),
        ((0, 0), aes_key_wrap(bytes(16), KEY[:40]), "is wrong"),
    ],
)
def test_a_wrong_credential_does_not_log_in(
    ids: tuple[int, int], credential: bytes, text: str
) -> None:
    login = Login(WRAPPED)
    with refused(errno.EINVAL, text):
        login.begin(*ids, credential)
    assert not login.is_valid


def test_a_context_has_one_login_at_a_time() -> None:
    login = logged_in()
    with refused(errno.EEXIST, "already"):
        login.begin(0, 0, CREDENTIAL)
    login.end()
    with refused(errno.ENOENT, "not logged in"):
        login.end()
    login.begin(0, 0, CREDENTIAL)
    assert login.is_valid


@pytest.mark.slow
def test_a_full_table_takes_a_key_under_a_new_number_once_one_is_destroyed() -> None:
    deks = DekTable(PLAINTEXT)
    numbers = [deks.create(1, KEY, has_tag=False, login=None) for _ in range(MAX_DEKS)]
    with pytest.raises(CapacityError, match="destroy one"):
        deks.create(1, KEY, has_tag=False, login=None)
    deks.destroy(numbers[7])
    assert deks.create(1, KEY, has_tag=False, login=None) not in numbers
