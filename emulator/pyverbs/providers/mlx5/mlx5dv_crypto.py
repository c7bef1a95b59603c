"""Keys for AES-XTS (DEKs), the logins that wrapped keys need, and an mkey's cipher."""

from __future__ import annotations

import errno
import weakref
from dataclasses import dataclass
from typing import ClassVar, NamedTuple

from emulator.engines.keys import WRAPPED, Login, key_bytes
from emulator.pyverbs._structure import text_lines, u32, u64
from emulator.pyverbs.base import PyverbsCM, PyverbsObject, explained
from emulator.pyverbs.device import Context
from emulator.pyverbs.pd import PD
from emulator.pyverbs.providers.mlx5 import mlx5_enums as dv
from emulator.pyverbs.providers.mlx5._refusals import choice, engines_of, require_flags

_CREDENTIAL_BYTES, _TWEAK_BYTES, _TAG_BYTES, _OPAQUE_BYTES = 48, 16, 8, 8
_KEY_BITS = (128, 256)


def _array(data: bytes, nbytes: int) -> bytes:
    """Return bytes as an array of C holds them: cut, or filled with zeros."""
    return bytes(memoryview(data)[:nbytes]).ljust(nbytes, b"\0")


@dataclass(eq=False, repr=False)
class Mlx5CryptoLoginAttr(PyverbsObject):
    """The wrapped credential for ``Mlx5Context.crypto_login``."""

    credential: bytes
    credential_id: int = u32(0)
    import_kek_id: int = u32(0)
    comp_mask: ClassVar[int] = 0
    credential_len: ClassVar[int] = _CREDENTIAL_BYTES


@dataclass(eq=False, repr=False)
class Mlx5CryptoExtLoginAttr(PyverbsObject):
    """The wrapped credential for ``Mlx5CryptoLogin``."""

    credential: bytes
    credential_len: int = u64()
    credential_id: int = u32(0)
    import_kek_id: int = u32(0)
    comp_mask: ClassVar[int] = 0


class ContextLogins(NamedTuple):
    """A context's two ways to log in, of which it may use one at a time."""

    of_context: Login
    of_object: Login

    def begin(self, way: Login, attr: Mlx5CryptoLoginAttr | Mlx5CryptoExtLoginAttr) -> None:
        """Log in, or raise ``OSError``."""
        if attr.credential_len != _CREDENTIAL_BYTES:
            cause = f"credential_len is {attr.credential_len}"
            raise OSError(errno.EINVAL, f"{cause}; pass {_CREDENTIAL_BYTES} wrapped bytes")
        login = next((each for each in self if each.is_valid), way)  # a valid one refuses
        credential = _array(attr.credential, _CREDENTIAL_BYTES)
        login.begin(attr.credential_id, attr.import_kek_id, credential)


_logins: weakref.WeakKeyDictionary[Context, ContextLogins] = weakref.WeakKeyDictionary()


def logins_of(context: Context) -> ContextLogins:
    """Return the logins of any context, or raise ``OSError`` if its device takes no keys."""
    key_import = engines_of(context.port).deks.key_import
    return _logins.setdefault(context, ContextLogins(Login(key_import), Login(key_import)))


class Mlx5CryptoLogin(PyverbsCM):
    """A login that lasts until it is closed. Keys outlast it."""

    _kind: ClassVar[str] = "crypto_login"
    _login: Login | None = None

    def __init__(self, context: Context, crypto_attr: Mlx5CryptoExtLoginAttr) -> None:
        with explained("Failed to create CryptoLoginObj"):
            logins = logins_of(context)
            logins.begin(logins.of_object, crypto_attr)
        self._login, self.context = logins.of_object, context
        context.add_ref(self)

    def open_login(self) -> Login:
        """Return the login, or raise ``OSError`` if it is closed."""
        if self._login is None:
            raise OSError(errno.EINVAL, "the login is closed; create another")
        return self._login

    def query(self) -> int:
        """Return the state of the login. No officer ever revokes an emulated one."""
        with explained("Failed to query the login"):
            self.open_login()
        return int(dv.MLX5DV_CRYPTO_LOGIN_STATE_VALID)

    def close(self) -> None:
        """Log out."""
        login, self._login = self._login, None
        if login is not None:
            login.end()


class Mlx5DEKInitAttr(PyverbsObject):
    """The attributes of a key: the data key, the tweak key and perhaps a tag, wrapped or not."""

    key_size: int = u32()
    key_purpose: int = u32()
    comp_mask: int = u64()

    def __init__(
        self,
        pd: PD,
        key_size: int,
        has_keytag: bool = False,
        key_purpose: int = 0,
        opaque: bytes = b"",
        key: bytes = b"",
        comp_mask: int = 0,
        crypto_login: Mlx5CryptoLogin | None = None,
    ) -> None:
        self.pd, self.key_size, self.has_keytag = pd, key_size, bool(has_keytag)
        self.key_purpose, self.comp_mask, self.crypto_login = key_purpose, comp_mask, crypto_login
        self.raw_key = bytes(memoryview(key))
        self.raw_opaque = _array(opaque, _OPAQUE_BYTES).partition(b"\0")[0]

    @property
    def key(self) -> str:
        """The key in hex."""
        return self.raw_key.hex()

    @property
    def opaque(self) -> str:
        """The program's own note on the key."""
        return self.raw_opaque.decode()

    def __str__(self) -> str:
        return "Mlx5DEKInitAttr:\n" + text_lines(
            ("key_size", self.key_size),
            ("Has keytag", self.has_keytag),
            ("Key purpose", self.key_purpose),
            ("Opaque", self.opaque),
            ("Comp mask", self.comp_mask),
        )


@dataclass(eq=False, repr=False)
class Mlx5DEKAttr(PyverbsObject):
    """The result of ``Mlx5DEK.query``."""

    state: int = int(dv.MLX5DV_DEK_STATE_READY)
    opaque: bytes = b""
    comp_mask: int = 0


def _login_for(context: Context, attr: Mlx5DEKInitAttr) -> Login | None:
    """Return the login that a wrapped key names, or None for a plaintext key."""
    require_flags("comp_mask", attr.comp_mask, dv.MLX5DV_DEK_INIT_ATTR_CRYPTO_LOGIN)
    if attr.comp_mask:
        return attr.crypto_login.open_login() if attr.crypto_login else None
    if not (login := logins_of(context).of_context).is_valid:
        raise OSError(
            errno.EINVAL,
            "a key without comp_mask is wrapped, and the context is not logged in; call "
            "Mlx5Context.crypto_login, or pass MLX5DV_DEK_INIT_ATTR_CRYPTO_LOGIN for a plaintext "
            "key or a login object",
        )
    return login


class Mlx5DEK(PyverbsCM):
    """A key for AES-XTS, which belongs to a protection domain."""

    _kind: ClassVar[str] = "dek"
    pd: PD | None = None

    def __init__(self, ctx: Context, dek_init_attr: Mlx5DEKInitAttr) -> None:
        attr, self._context, self._port = dek_init_attr, ctx, ctx.port
        with explained("Failed to create DEK"), self._port.engine():
            self._deks = engines_of(self._port).deks
            if attr.pd.ctx.port is not self._port:
                raise OSError(errno.EINVAL, "the PD is of another device; use one of this context")
            choice("key_purpose", attr.key_purpose, ("AES-XTS",))
            bits, login = choice("key_size", attr.key_size, _KEY_BITS), _login_for(ctx, attr)
            nbytes = key_bytes(bits, has_tag=attr.has_keytag, is_wrapped=login is not None)
            if len(attr.raw_key) < nbytes:
                raise OSError(errno.EINVAL, f"the key has {len(attr.raw_key)} bytes; pass {nbytes}")
            self._number = self._deks.create(
                attr.pd.number, attr.raw_key[:nbytes], has_tag=attr.has_keytag, login=login
            )
        self._opaque, self.pd = attr.raw_opaque, attr.pd
        attr.pd.add_ref(self)

    def number_on(self, port: object) -> int:
        """Return the key's number in the engines of a port, or raise ``OSError``."""
        if self.pd is None or port is not self._port:
            raise OSError(errno.EINVAL, "the DEK is closed or of another device; create another")
        return self._number

    def query(self) -> Mlx5DEKAttr:
        """Return the key's state and note."""
        with explained("Failed to query the dek"):
            self.number_on(self._port)
            is_logged_in = any(login.is_valid for login in logins_of(self._context))
            if self._deks.key_import == WRAPPED and not is_logged_in:
                raise OSError(
                    errno.EINVAL, "the query of a wrapped key needs a login; log in again"
                )
        return Mlx5DEKAttr(opaque=self._opaque)

    def close(self) -> None:
        """Destroy the key. An mkey that still has it fails its next request."""
        pd, self.pd = self.pd, None
        if pd is not None:
            with explained("Failed to destroy a DEK"), self._port.engine():
                self._deks.destroy(self._number)


class Mlx5CryptoAttr(PyverbsObject):
    """The cipher of an mkey. The tweak is a little-endian number of 16 bytes."""

    crypto_standard: int = u32()
    signature_crypto_order: int = u32()
    data_unit_size: int = u32()
    comp_mask: int = u64()

    def __init__(
        self,
        crypto_standard: int = 0,
        encrypt_on_tx: bool = False,
        signature_crypto_order: int = 0,
        data_unit_size: int = 0,
        initial_tweak: bytes = b"",
        dek: Mlx5DEK | None = None,
        keytag: bytes = b"",
        comp_mask: int = 0,
    ) -> None:
        self.crypto_standard, self.encrypt_on_tx = crypto_standard, bool(encrypt_on_tx)
        self.signature_crypto_order, self.data_unit_size = signature_crypto_order, data_unit_size
        self.dek, self.comp_mask = dek, comp_mask
        # pyverbs shows these two in hex.
        self.initial_tweak = _array(initial_tweak, _TWEAK_BYTES).hex()
        self.keytag = _array(keytag, _TAG_BYTES).hex()

    def __str__(self) -> str:
        return "Mlx5CryptoAttr:\n" + text_lines(
            ("Crypto standard", self.crypto_standard),
            ("Encrypt on TX", self.encrypt_on_tx),
            ("Signature crypto order", self.signature_crypto_order),
            ("Data unit size", self.data_unit_size),
            ("Initial tweak (in hex format)", self.initial_tweak),
            ("keytag (in hex format)", self.keytag),
            ("Comp mask", self.comp_mask),
            width=30,
        )
