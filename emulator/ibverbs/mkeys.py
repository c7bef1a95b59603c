"""The server's side of mlx5dv: the mkeys, the keys and the login of one context."""

from __future__ import annotations

import array
import errno
from collections.abc import Callable, Container
from contextlib import AbstractContextManager

import numpy as np

from emulator.engines.keys import WRAPPED, Login, key_bytes
from emulator.engines.nic_engines import NicEngines
from emulator.ibverbs.handles import require, require_to_destroy
from emulator.ibverbs.port import ProgramPort
from emulator.ibverbs.requests import Reply
from emulator.ibverbs.state import LoginKind


class ProgramMkeys:
    """Answers the requests of ``c/verbs/mlx5``. ``pds`` and ``qps`` are those of the context."""

    def __init__(
        self,
        port: ProgramPort,
        engines: NicEngines,
        settled_engine: Callable[[], AbstractContextManager[object]],
        *,
        pds: Container[int],
        qps: Container[int],
    ) -> None:
        self._port, self._engines, self._settled_engine = port, engines, settled_engine
        self._pds, self._qps = pds, qps
        self._mkeys: set[int] = set()
        self._pd_of_dek: dict[int, int] = {}
        self._login = Login(port.config.key_import)
        self._login_kind = LoginKind.NONE

    def has_key_in(self, pd: int) -> bool:
        """Whether a key keeps a protection domain busy."""
        return pd in self._pd_of_dek.values()

    def left(self) -> dict[str, int]:
        """Count the objects that the program has not destroyed, by their type."""
        return {
            "mlx5dv_mkey": len(self._mkeys),
            "mlx5dv_dek": len(self._pd_of_dek),
            "mlx5dv_crypto_login_obj": int(self._login_kind == LoginKind.OBJECT),
        }

    def close(self) -> None:
        """Destroy those objects."""
        for key in list(self._mkeys):
            self.on_destroy_mkey(key)
        for number in list(self._pd_of_dek):
            self.on_destroy_dek(number)

    def on_create_mkey(self, pd: int, flags: int) -> Reply:
        """Return the key of a new mkey."""
        require(pd, self._pds, "protection domain")
        with self._port.engine():
            self._mkeys.add(key := self._engines.create_mkey(pd, flags))
        return Reply([key])

    def on_check_mkey(self, key: int) -> Reply:
        """Return the words of a ``FieldError``."""
        require(key, self._mkeys, "mkey")
        with self._port.engine():
            found = self._engines.check_mkey(key)
        return Reply(np.array(found, np.uint64).view(np.int64).tolist())

    def on_destroy_mkey(self, key: int) -> None:
        """Free an mkey."""
        require_to_destroy(key, self._mkeys, "mkey")
        with self._settled_engine():
            self._engines.destroy_mkey(key)
        self._mkeys.remove(key)

    def on_modify_pipelining(self, qp: int) -> None:
        """Have a wrong field stop a queue pair."""
        require(qp, self._qps, "queue pair")
        with self._port.engine():
            self._engines.pipeline_signatures(qp)

    def on_cancel_sends(self, qp: int, wr_id: int) -> Reply:
        """Return the number of requests that have become no-ops."""
        require(qp, self._qps, "queue pair")
        with self._port.engine():
            return Reply([self._engines.cancel_sends(qp, wr_id)])

    def on_create_login(self, kind: int, credential_id: int, key_id: int, *credential: int) -> None:
        """Log in. A context has one login, of either kind."""
        self._login.begin(credential_id, key_id, array.array("q", credential).tobytes())
        self._login_kind = LoginKind(kind)

    def on_query_login(self, kind: int) -> Reply:
        """Return whether the context has a login of a kind."""
        return Reply([self._login_of(kind).is_valid])

    def on_destroy_login(self, kind: int) -> None:
        """Log out."""
        self._login_of(kind).end()
        self._login_kind = LoginKind.NONE

    def _login_of(self, kind: int) -> Login:
        """Return the context's login if it is of a kind, else one that has not begun."""
        return self._login if kind == self._login_kind else Login(self._port.config.key_import)

    def on_create_dek(self, pd: int, bits: int, has_tag: int, kind: int, *words: int) -> Reply:
        """Return the number of a new key. ``kind`` is that of its login."""
        require(pd, self._pds, "protection domain")
        login = None if kind == LoginKind.NONE else self._login_of(kind)
        nbytes = key_bytes(bits, has_tag=bool(has_tag), is_wrapped=login is not None)
        key = array.array("q", words).tobytes()[:nbytes]
        with self._port.engine():
            number = self._engines.deks.create(pd, key, has_tag=bool(has_tag), login=login)
        self._pd_of_dek[number] = pd
        return Reply([number])

    def on_query_dek(self, number: int) -> None:
        """Fail unless the program may query a key (mlx5dv_dek_create(3))."""
        require(number, self._pd_of_dek, "key")
        if self._port.config.key_import == WRAPPED and not self._login.is_valid:
            raise OSError(errno.EINVAL, "the query of a wrapped key needs a login; log in again")

    def on_destroy_dek(self, number: int) -> None:
        """Forget a key."""
        require_to_destroy(number, self._pd_of_dek, "key")
        with self._port.engine():
            self._engines.deks.destroy(number)
        del self._pd_of_dek[number]
