"""One tree of errors, and the one table that turns them into gRPC status codes."""

from __future__ import annotations

from functools import cached_property
from typing import Any

_BEFORE_REMEDY = "; "


class KvlaneError(Exception):
    """Root of everything that kvlane raises on purpose. Its text is "cause; remedy"."""

    results: Any = None
    """The partial results of a call that failed after it began, else None. Unanswered keys have
    ``KeyStatus.ABORTED``, and their blocks may or may not be stored. ``match`` and ``exist`` report
    the blocks that were confirmed before the failure."""

    @classmethod
    def because[E: KvlaneError](cls: type[E], cause: str, *, effect: str = "", remedy: str) -> E:
        """Return the error "cause, so effect; remedy". Its fields may contain any text."""
        error = cls(f"{cause}{effect and f', so {effect}'}{_BEFORE_REMEDY}{remedy}")
        vars(error).update(cause=cause, remedy=remedy)
        return error

    @cached_property
    def cause(self) -> str:
        """The cause of the error: its text without the remedy."""
        return str(self).partition(_BEFORE_REMEDY)[0]

    @cached_property
    def remedy(self) -> str:
        """The remedy that the error names; empty if it names none."""
        return str(self).partition(_BEFORE_REMEDY)[2]

    def __reduce__(self) -> tuple[Any, ...]:
        """Support pickling and copying for subclasses with any constructor."""
        return _restored, (type(self), self.args, self.__dict__.copy())


def cause_in(failure: BaseException | str) -> str:
    """Return the cause of any error, or of an error's text that was kept or sent."""
    return (failure if isinstance(failure, KvlaneError) else KvlaneError(str(failure))).cause


def _restored(error_type: type[KvlaneError], args: tuple[Any, ...], fields: dict[str, Any]) -> Any:
    error = error_type.__new__(error_type, *args)
    error.__dict__.update(fields)
    return error


class ConfigError(KvlaneError, ValueError):
    """A configuration or an option that cannot be used; the text says what to write instead."""


class ProtocolError(KvlaneError):
    """A peer broke the protocol: bad magic, version, length or count."""


class VersionMismatchError(ProtocolError):
    """The peer has another major version, or a release before 0.3.0."""


class NamespaceMismatchError(KvlaneError):
    """A namespace exists under this name with another descriptor."""

    def __init__(self, name: str, field: str, stored: str, offered: str) -> None:
        self.name = name
        self.field = field
        self.stored = stored
        self.offered = offered
        super().__init__(
            f"namespace {name!r} differs in {field}: the agent has {stored}, this session "
            f"offers {offered}. Blocks of one layout must never be read as another; attach "
            f"with the same descriptor or choose another namespace name."
        )


class SessionError(KvlaneError):
    """A session is unknown, closed, or was opened with parameters that cannot be met."""


class SessionNotFoundError(SessionError):
    """No session of that name; it was closed, or the agent has restarted."""


class DrainingError(KvlaneError):
    """The agent takes no new sessions because it is draining."""


class CapacityError(KvlaneError):
    """A limit of sessions, regions or memory is reached."""


class OverQuotaError(CapacityError):
    """The tenant has exceeded a quota. The session stays usable."""


class PermissionDeniedError(KvlaneError):
    """The agent does not allow this identity to do that."""


class StaleVersionError(KvlaneError):
    """A writer's version is not the newest, or its appends are lost. Nothing has changed."""


class ConversationNotFoundError(KvlaneError, LookupError):
    """No conversation has this name, or the version is not kept."""


class ConversationExistsError(KvlaneError):
    """The name of a fork is taken."""


class ConversationUnavailableError(KvlaneError):
    """A node, etcd or a tier that a conversation needs does not answer. The session is sound."""


class VerbsError(KvlaneError):
    """The NIC refused or failed an operation."""


class LockedMemoryError(VerbsError):
    """A device has refused a call, and the limit of locked memory may be the cause."""


class DeviceLostError(VerbsError):
    """All queue pairs of an RDMA device have ended. Its other objects work again after a reset."""


class QueueFullError(VerbsError):
    """More work requests than the queue holds; none of them was posted."""


class CreditError(KvlaneError):
    """More commands in flight than the session's queue depth allows."""


class AgentUnreachableError(KvlaneError):
    """No agent answers at the target; the text says how to start one."""


class TransferError(KvlaneError):
    """The data path failed in the middle; the connection must be opened anew."""


class DeadlineError(KvlaneError, TimeoutError):
    """An operation did not end within its time."""


class TraceFormatError(KvlaneError, ValueError):
    """A line of a trace file cannot be read; the text names the file and the line."""


class StorageError(KvlaneError):
    """A directory or file of the segment log cannot be used, or has failed."""


class StorageFormatError(StorageError):
    """A file of the segment log is foreign, damaged, or of a newer format."""


class MissingTablesError(StorageError):
    """A block was coded with tables that the agent lacks."""


class CodecError(KvlaneError, ValueError):
    """A step cannot process its input: it is damaged, or has the wrong shape."""


class AuthenticationError(CodecError):
    """A tag does not match. The output is wiped, and a retry cannot succeed."""


class OutputTooSmallError(CodecError):
    """A step's output does not fit its buffer."""


class StepError(KvlaneError):
    """A custom step has raised an exception, returned no valid length, or not returned in time."""


class MissingStepError(StepError):
    """A stored block has passed a custom step that the agent lacks."""


class ProgramFailedError(KvlaneError):
    """A test's program has ended too early, or with a status other than 0."""


GRPC_STATUS: dict[type[KvlaneError], str] = {
    KvlaneError: "INTERNAL",
    ConfigError: "INVALID_ARGUMENT",
    ProtocolError: "INVALID_ARGUMENT",
    VersionMismatchError: "FAILED_PRECONDITION",
    NamespaceMismatchError: "FAILED_PRECONDITION",
    SessionError: "INVALID_ARGUMENT",
    SessionNotFoundError: "NOT_FOUND",
    DrainingError: "UNAVAILABLE",
    CapacityError: "RESOURCE_EXHAUSTED",
    OverQuotaError: "RESOURCE_EXHAUSTED",
    PermissionDeniedError: "PERMISSION_DENIED",
    StaleVersionError: "ABORTED",
    ConversationNotFoundError: "NOT_FOUND",
    ConversationExistsError: "ALREADY_EXISTS",
    ConversationUnavailableError: "UNAVAILABLE",
    VerbsError: "INTERNAL",
    DeviceLostError: "INTERNAL",
    LockedMemoryError: "INTERNAL",
    QueueFullError: "RESOURCE_EXHAUSTED",
    CreditError: "RESOURCE_EXHAUSTED",
    AgentUnreachableError: "UNAVAILABLE",
    TransferError: "UNAVAILABLE",
    DeadlineError: "DEADLINE_EXCEEDED",
    TraceFormatError: "INVALID_ARGUMENT",
    CodecError: "INVALID_ARGUMENT",
    AuthenticationError: "DATA_LOSS",
    OutputTooSmallError: "OUT_OF_RANGE",
    StorageError: "UNAVAILABLE",
    StorageFormatError: "FAILED_PRECONDITION",
    MissingTablesError: "UNAVAILABLE",
    StepError: "INTERNAL",
    MissingStepError: "FAILED_PRECONDITION",
    ProgramFailedError: "ABORTED",
}
"""The ``grpc.StatusCode`` name of each error class; a test checks that none is missing."""


def grpc_status_name(error: KvlaneError) -> str:
    """The gRPC status of an error: its own, or that of its nearest listed ancestor."""
    for cls in type(error).__mro__:
        if cls in GRPC_STATUS:
            return GRPC_STATUS[cls]
    return GRPC_STATUS[KvlaneError]
