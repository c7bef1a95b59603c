"""OpenSSL's AES-GCM for a cipher thread. Each function returns whether it has succeeded."""

from __future__ import annotations

from typing import Any

from dpu_agent.offload.thread_state import Thread
from kvlane.codecs.steps import TAG_BYTES
from kvlane.kernels.jit import check, kernel
from kvlane.kernels.native.calls import call, call_five
from kvlane.kernels.native.records import NULL, Address, Function

_GET_TAG, _SET_TAG = 0x10, 0x11  # EVP_CTRL_AEAD_* of openssl/evp.h
_LOW_HALF = 0xFFFFFFFF


@kernel
def _evp(thread: Thread, function: Address[Function], first: int, second: int, third: int) -> int:
    """Call an OpenSSL function. It returns a C int, so the upper bits are undefined."""
    return int(call(function, thread.context, first, second, third) & _LOW_HALF)


@kernel
def set_key(
    thread: Thread, init: Address[Function], secret: Address[bytes], secret_bytes: int
) -> bool:
    """Choose the key, and by ``init`` the direction, of the next messages."""
    check(secret_bytes in (16, 32) and init in (thread.encrypt_init, thread.decrypt_init))
    cipher, thread.init = thread.aes_128 if secret_bytes == 16 else thread.aes_256, init
    return bool(call_five(init, thread.context, cipher, 0, secret, 0) & _LOW_HALF == 1)


@kernel
def forget_key(thread: Thread) -> None:
    if thread.init != NULL:
        _evp(thread, thread.reset, 0, 0, 0)
        thread.init, thread.keyed_step = NULL, 0


@kernel
def begin(thread: Thread, nonce: Address[bytes]) -> bool:
    check(thread.init != NULL)
    return bool(call_five(thread.init, thread.context, 0, 0, 0, nonce) & _LOW_HALF == 1)


@kernel
def feed(thread: Thread, target: Address[Any], source: Address[Any], nbytes: int) -> bool:
    """Encrypt or decrypt some bytes. With the target NULL they are associated data."""
    check(nbytes >= 0)
    return bool(nbytes == 0 or _evp(thread, thread.cipher, target, source, nbytes) == nbytes)


@kernel
def write_tag(thread: Thread, tag: Address[bytes]) -> bool:
    check(thread.init == thread.encrypt_init)
    is_ended = _evp(thread, thread.cipher, tag, 0, 0) == 0
    return bool(is_ended and _evp(thread, thread.control, _GET_TAG, TAG_BYTES, tag) == 1)


@kernel
def check_tag(thread: Thread, tag: Address[bytes]) -> bool:
    check(thread.init == thread.decrypt_init)
    is_set = _evp(thread, thread.control, _SET_TAG, TAG_BYTES, tag) == 1
    return bool(is_set and _evp(thread, thread.cipher, thread.path, 0, 0) == 0)
