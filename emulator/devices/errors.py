"""The errno of each error of the transport engine."""

from __future__ import annotations

import errno
from collections.abc import Iterator
from contextlib import contextmanager

from emulator.injection.injector import InjectedError
from kvlane.errors import CapacityError, ConfigError, QueueFullError, VerbsError


@contextmanager
def errors_as(kind: type[Exception], msg: str) -> Iterator[None]:
    """Convert errors of the transport engine to ``kind(msg, errno)``."""
    try:
        yield
    except InjectedError as error:
        raise kind(msg, error.errno or errno.EIO) from error
    except (QueueFullError, CapacityError) as error:
        raise kind(msg, errno.ENOMEM) from error
    except (VerbsError, ConfigError) as error:
        raise kind(msg, errno.EINVAL) from error
