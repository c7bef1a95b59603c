from kvlane.control.v1 import backups_pb2 as _backups_pb2
from google.protobuf.internal import containers as _containers
from google.protobuf import descriptor as _descriptor
from google.protobuf import message as _message
from collections.abc import Iterable as _Iterable, Mapping as _Mapping
from typing import ClassVar as _ClassVar, Optional as _Optional, Union as _Union

DESCRIPTOR: _descriptor.FileDescriptor

class GetStorageRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class GetStorageResponse(_message.Message):
    __slots__ = ("parity", "directories", "takes_blocks", "repaired_pages", "tasks")
    PARITY_FIELD_NUMBER: _ClassVar[int]
    DIRECTORIES_FIELD_NUMBER: _ClassVar[int]
    TAKES_BLOCKS_FIELD_NUMBER: _ClassVar[int]
    REPAIRED_PAGES_FIELD_NUMBER: _ClassVar[int]
    TASKS_FIELD_NUMBER: _ClassVar[int]
    parity: int
    directories: _containers.RepeatedCompositeFieldContainer[StorageDirectory]
    takes_blocks: bool
    repaired_pages: int
    tasks: _containers.RepeatedCompositeFieldContainer[TaskProgress]
    def __init__(self, parity: _Optional[int] = ..., directories: _Optional[_Iterable[_Union[StorageDirectory, _Mapping]]] = ..., takes_blocks: bool = ..., repaired_pages: _Optional[int] = ..., tasks: _Optional[_Iterable[_Union[TaskProgress, _Mapping]]] = ...) -> None: ...

class StorageDirectory(_message.Message):
    __slots__ = ("path", "state", "cause")
    PATH_FIELD_NUMBER: _ClassVar[int]
    STATE_FIELD_NUMBER: _ClassVar[int]
    CAUSE_FIELD_NUMBER: _ClassVar[int]
    path: str
    state: str
    cause: str
    def __init__(self, path: _Optional[str] = ..., state: _Optional[str] = ..., cause: _Optional[str] = ...) -> None: ...

class ListBackupsRequest(_message.Message):
    __slots__ = ()
    def __init__(self) -> None: ...

class ListBackupsResponse(_message.Message):
    __slots__ = ("backups", "keep")
    BACKUPS_FIELD_NUMBER: _ClassVar[int]
    KEEP_FIELD_NUMBER: _ClassVar[int]
    backups: _containers.RepeatedCompositeFieldContainer[ListedBackup]
    keep: int
    def __init__(self, backups: _Optional[_Iterable[_Union[ListedBackup, _Mapping]]] = ..., keep: _Optional[int] = ...) -> None: ...

class ListedBackup(_message.Message):
    __slots__ = ("id", "summary", "is_verified", "damage", "is_spared")
    ID_FIELD_NUMBER: _ClassVar[int]
    SUMMARY_FIELD_NUMBER: _ClassVar[int]
    IS_VERIFIED_FIELD_NUMBER: _ClassVar[int]
    DAMAGE_FIELD_NUMBER: _ClassVar[int]
    IS_SPARED_FIELD_NUMBER: _ClassVar[int]
    id: str
    summary: _backups_pb2.BackupSummary
    is_verified: bool
    damage: str
    is_spared: bool
    def __init__(self, id: _Optional[str] = ..., summary: _Optional[_Union[_backups_pb2.BackupSummary, _Mapping]] = ..., is_verified: bool = ..., damage: _Optional[str] = ..., is_spared: bool = ...) -> None: ...

class RunTaskRequest(_message.Message):
    __slots__ = ("task", "bytes_per_s", "backup", "is_quick", "keep", "tenant", "overwritten_values", "namespaces", "generation", "persistent_before_ms", "unreached_nodes", "node")
    TASK_FIELD_NUMBER: _ClassVar[int]
    BYTES_PER_S_FIELD_NUMBER: _ClassVar[int]
    BACKUP_FIELD_NUMBER: _ClassVar[int]
    IS_QUICK_FIELD_NUMBER: _ClassVar[int]
    KEEP_FIELD_NUMBER: _ClassVar[int]
    TENANT_FIELD_NUMBER: _ClassVar[int]
    OVERWRITTEN_VALUES_FIELD_NUMBER: _ClassVar[int]
    NAMESPACES_FIELD_NUMBER: _ClassVar[int]
    GENERATION_FIELD_NUMBER: _ClassVar[int]
    PERSISTENT_BEFORE_MS_FIELD_NUMBER: _ClassVar[int]
    UNREACHED_NODES_FIELD_NUMBER: _ClassVar[int]
    NODE_FIELD_NUMBER: _ClassVar[int]
    task: str
    bytes_per_s: int
    backup: str
    is_quick: bool
    keep: int
    tenant: str
    overwritten_values: bool
    namespaces: _containers.RepeatedScalarFieldContainer[str]
    generation: int
    persistent_before_ms: int
    unreached_nodes: _containers.RepeatedScalarFieldContainer[str]
    node: str
    def __init__(self, task: _Optional[str] = ..., bytes_per_s: _Optional[int] = ..., backup: _Optional[str] = ..., is_quick: bool = ..., keep: _Optional[int] = ..., tenant: _Optional[str] = ..., overwritten_values: bool = ..., namespaces: _Optional[_Iterable[str]] = ..., generation: _Optional[int] = ..., persistent_before_ms: _Optional[int] = ..., unreached_nodes: _Optional[_Iterable[str]] = ..., node: _Optional[str] = ...) -> None: ...

class RunTaskResponse(_message.Message):
    __slots__ = ("progress", "outcome", "now_ms")
    PROGRESS_FIELD_NUMBER: _ClassVar[int]
    OUTCOME_FIELD_NUMBER: _ClassVar[int]
    NOW_MS_FIELD_NUMBER: _ClassVar[int]
    progress: TaskProgress
    outcome: TaskOutcome
    now_ms: int
    def __init__(self, progress: _Optional[_Union[TaskProgress, _Mapping]] = ..., outcome: _Optional[_Union[TaskOutcome, _Mapping]] = ..., now_ms: _Optional[int] = ...) -> None: ...

class TaskProgress(_message.Message):
    __slots__ = ("task", "done_bytes", "total_bytes")
    TASK_FIELD_NUMBER: _ClassVar[int]
    DONE_BYTES_FIELD_NUMBER: _ClassVar[int]
    TOTAL_BYTES_FIELD_NUMBER: _ClassVar[int]
    task: str
    done_bytes: int
    total_bytes: int
    def __init__(self, task: _Optional[str] = ..., done_bytes: _Optional[int] = ..., total_bytes: _Optional[int] = ...) -> None: ...

class TaskOutcome(_message.Message):
    __slots__ = ("backup", "figures", "notes", "is_flawed")
    class FiguresEntry(_message.Message):
        __slots__ = ("key", "value")
        KEY_FIELD_NUMBER: _ClassVar[int]
        VALUE_FIELD_NUMBER: _ClassVar[int]
        key: str
        value: int
        def __init__(self, key: _Optional[str] = ..., value: _Optional[int] = ...) -> None: ...
    BACKUP_FIELD_NUMBER: _ClassVar[int]
    FIGURES_FIELD_NUMBER: _ClassVar[int]
    NOTES_FIELD_NUMBER: _ClassVar[int]
    IS_FLAWED_FIELD_NUMBER: _ClassVar[int]
    backup: str
    figures: _containers.ScalarMap[str, int]
    notes: _containers.RepeatedScalarFieldContainer[str]
    is_flawed: bool
    def __init__(self, backup: _Optional[str] = ..., figures: _Optional[_Mapping[str, int]] = ..., notes: _Optional[_Iterable[str]] = ..., is_flawed: bool = ...) -> None: ...
