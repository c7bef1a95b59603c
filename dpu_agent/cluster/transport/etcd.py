"""The client of etcd, with TLS and a password if they are set.

aetcd's client has no TLS, so only its generated stubs are used. No error names the password.
"""

from __future__ import annotations

import asyncio
import itertools
from collections.abc import AsyncGenerator, Mapping
from dataclasses import dataclass, field
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Protocol

import grpc
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import load_pem_private_key

from dpu_agent.config.cluster import ClusterConfig
from kvlane.base.text.saved_files import UnreadableFileError, read_text
from kvlane.control.status import explain_unreachable
from kvlane.errors import AgentUnreachableError, ConfigError
from kvlane.limits import MAX_PEM_FILE_BYTES

TIMEOUT_S = 2
_LOGIN_TIMEOUT_S = 10
"""etcd hashes the password, which is slow on purpose."""
_DIRECT = [("grpc.enable_http_proxy", 0), ("grpc.use_local_subchannel_pool", 1)]
"""A new channel does not wait out the backoff of an earlier one."""
_NO_SPACE = "database space exceeded"
_OUT_OF_REACH = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED)


@dataclass(frozen=True, slots=True)
class _Access:
    tls: grpc.ChannelCredentials | None
    password: str = field(repr=False)


def require_etcd_client(config: ClusterConfig) -> None:
    """``ConfigError`` when etcd is named, and its client or one of its files is unusable."""
    if config.etcd and find_spec("aetcd") is None:
        raise ConfigError("cluster.etcd is set, and aetcd is missing; pip install 'kvlane[etcd]'")
    _read_access(config)


class EtcdFullError(AgentUnreachableError):
    """etcd has reached its quota, and refuses writes."""


class Etcd(Protocol):
    """The calls that members make. A failure raises ``AgentUnreachableError`` with its cause."""

    async def get(self, key: bytes) -> tuple[int, bytes]:
        """Read a key's revision and value linearizably; 0 and nothing if it is absent."""

    async def replace(self, key: bytes, revision: int, value: bytes | None) -> bool:
        """Write a key, or delete it, if it still has this revision."""

    async def move(self, key: bytes, revision: int, new_key: bytes, value: bytes) -> bool:
        """Delete a key that still has this revision, and write an absent one, both or neither."""

    def poll(self, address: str, every_s: float) -> AsyncGenerator[tuple[int, bytes], None]:
        """Yield the settings' revision and document from one server, again and again."""


class EtcdClient:
    """The real ``Etcd``. A call tries each server once."""

    def __init__(self, config: ClusterConfig) -> None:
        self._config, self._addresses = config, itertools.cycle(config.etcd)
        self._open: tuple[Any, list[tuple[str, str]]] | None = None
        self._opening = asyncio.Lock()

    async def get(self, key: bytes) -> tuple[int, bytes]:
        """Read a key."""
        from aetcd import rpc

        return _first_of(await self._call("Range", rpc.RangeRequest(key=key)))

    async def replace(self, key: bytes, revision: int, value: bytes | None) -> bool:
        """Write or delete a key in a transaction."""
        return await self._change({key: (revision, value)})

    async def move(self, key: bytes, revision: int, new_key: bytes, value: bytes) -> bool:
        """Delete one key and write another in a transaction."""
        return await self._change({key: (revision, None), new_key: (0, value)})

    async def _change(self, changes: Mapping[bytes, tuple[int, bytes | None]]) -> bool:
        """Give keys new values, or delete them, if all still have their revisions."""
        from aetcd import rpc

        request = rpc.TxnRequest()
        for key, (revision, value) in changes.items():
            request.compare.add(key=key, target=rpc.Compare.MOD, mod_revision=revision)
            if value is None:
                request.success.add(request_delete_range=rpc.DeleteRangeRequest(key=key))
            else:
                request.success.add(request_put=rpc.PutRequest(key=key, value=value))
        if (await self._call("Txn", request)).succeeded:
            return True
        # The first try may have succeeded without an answer.
        for key, (_, value) in changes.items():
            if value is not None:
                return (await self.get(key))[1] == value
        return False

    async def poll(self, address: str, every_s: float) -> AsyncGenerator[tuple[int, bytes], None]:
        """A linearizable read fails on a server without quorum, where a watch would be silent."""
        from aetcd import rpc

        config = self._config
        channel, password = await _open_channel(config, address)
        read, request = rpc.KVStub(channel).Range, rpc.RangeRequest(key=config.etcd_key.encode())
        try:
            token = await _log_in(channel, config.etcd_user, password)
            while True:
                try:
                    answer = await read(request, timeout=TIMEOUT_S, metadata=token)
                except grpc.aio.AioRpcError as error:
                    if error.code() in _OUT_OF_REACH or not config.etcd_user:
                        raise
                    token = await _log_in(channel, config.etcd_user, password)  # it may expire
                    answer = await read(request, timeout=TIMEOUT_S, metadata=token)
                yield _first_of(answer)
                await asyncio.sleep(every_s)
        except grpc.aio.AioRpcError as error:
            raise AgentUnreachableError(_cause_of(error)) from None
        finally:
            await channel.close(None)

    async def _call(self, method: str, request: Any) -> Any:
        from aetcd import rpc

        cause = ""
        for _ in range(len(self._config.etcd) + (self._open is not None)):
            opened = None
            try:
                channel, token = opened = await self._connect()
                call = getattr(rpc.KVStub(channel), method)
                return await call(request, timeout=TIMEOUT_S, metadata=token)
            except grpc.aio.AioRpcError as error:
                if _NO_SPACE in (cause := _cause_of(error)):
                    raise EtcdFullError(cause) from None
                if self._open is opened:  # its token may have expired too
                    self._open = None
        raise AgentUnreachableError(cause)

    async def _connect(self) -> tuple[Any, list[tuple[str, str]]]:
        async with self._opening:
            if self._open is None:
                channel, password = await _open_channel(self._config, next(self._addresses))
                self._open = channel, await _log_in(channel, self._config.etcd_user, password)
            return self._open


def _first_of(answer: Any) -> tuple[int, bytes]:
    return next(((each.mod_revision, each.value) for each in answer.kvs), (0, b""))


def _cause_of(error: grpc.aio.AioRpcError) -> str:
    """Return etcd's own words, or plain ones for gRPC's."""
    text = str(error.details())
    if error.code() in _OUT_OF_REACH and not text.startswith("etcdserver:"):
        return explain_unreachable(text)[0]
    return text


async def _open_channel(config: ClusterConfig, address: str) -> tuple[Any, str]:
    """Return a channel to one server, and the present password."""
    access = await asyncio.to_thread(_read_access, config)
    if access.tls is None:
        return grpc.aio.insecure_channel(address, _DIRECT), access.password
    return grpc.aio.secure_channel(address, access.tls, _DIRECT), access.password


async def _log_in(channel: Any, user: str, password: str) -> list[tuple[str, str]]:
    """The metadata of later calls."""
    from aetcd import rpc

    if not user:
        return []
    request = rpc.AuthenticateRequest(name=user, password=password)
    try:
        answer = await rpc.AuthStub(channel).Authenticate(request, timeout=_LOGIN_TIMEOUT_S)
    except grpc.aio.AioRpcError as error:
        if error.code() == grpc.StatusCode.FAILED_PRECONDITION:  # etcd asks for no passwords yet
            return []
        raise
    return [("token", answer.token)]


def _read_access(config: ClusterConfig) -> _Access:
    tls, password = None, ""
    if config.etcd_tls_directory:
        tls = _read_tls(Path(config.etcd_tls_directory))
    if path := config.etcd_password_file:
        # The setting's value is not shown, because someone may have put the password there.
        password = _text_of(Path(path), "cluster.etcd_password_file").strip("\n")
        if not password or "\n" in password:
            raise ConfigError(
                "cluster.etcd_password_file has not one line; write only the password"
            )
    return _Access(tls, password)


def _read_tls(directory: Path) -> grpc.ChannelCredentials:
    def pem(name: str) -> bytes:
        where = f"cluster.etcd_tls_directory: {directory / name}"
        return _text_of(directory / name, where).encode()

    authorities, chain, key = pem("ca.pem"), None, None
    name = "ca.pem"
    try:
        x509.load_pem_x509_certificates(authorities)
        if (directory / "cert.pem").exists() or (directory / "key.pem").exists():
            leaf = x509.load_pem_x509_certificates(chain := pem(name := "cert.pem"))[0]
            secret = load_pem_private_key(key := pem(name := "key.pem"), None)
            if secret.public_key() != leaf.public_key():
                raise ConfigError(f"{directory / name} does not belong to cert.pem; copy both anew")
    except ConfigError:
        raise
    except (ValueError, TypeError, UnsupportedAlgorithm, x509.InvalidVersion):
        raise ConfigError(
            f"cluster.etcd_tls_directory: {directory / name} cannot be used; save it as "
            f"unencrypted PEM"
        ) from None
    return grpc.ssl_channel_credentials(authorities, key, chain)


def _text_of(path: Path, where: str) -> str:
    try:
        return read_text(path, MAX_PEM_FILE_BYTES)
    except OSError as error:
        raise ConfigError(
            f"{where} cannot be read ({error.strerror}); give the agent a file that it may read"
        ) from None
    except UnreadableFileError as error:
        raise ConfigError(f"{where}: {error}") from None
