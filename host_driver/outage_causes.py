"""The log of a connection that retries: it names each cause of an outage once."""

from __future__ import annotations

import logging
import re

from kvlane.errors import (
    AgentUnreachableError,
    CapacityError,
    DeadlineError,
    DrainingError,
    KvlaneError,
    SessionError,
    TransferError,
)

_DETAILS = re.compile(r"\(.*\)|\d+", re.DOTALL)
"""Numbers and gRPC's own words, which differ between attempts that fail alike."""
_MOST_CAUSES = 16
_PASSING = (
    AgentUnreachableError,
    CapacityError,
    DeadlineError,
    DrainingError,
    SessionError,
    TransferError,
)


class OutageCauses:
    """The causes that the log has named in one outage."""

    def __init__(self, logger: logging.Logger) -> None:
        self._logger = logger
        self._named: set[str] = set()

    def is_new(self, error: Exception) -> bool:
        """Note a cause; return whether the log should name it."""
        cause = _DETAILS.sub("", str(error))
        if cause in self._named or len(self._named) >= _MOST_CAUSES:
            return False
        self._named.add(cause)
        return True

    def tell(self, error: Exception) -> None:
        """Log a new cause: as a warning if waiting may end it, and otherwise as an error."""
        if not self.is_new(error):
            return
        if isinstance(error, _PASSING):
            self._logger.warning("kvlane: still without the agent: %s", error)
        else:
            bug = None if isinstance(error, KvlaneError) else error
            told = "kvlane: the agent answers but cannot be used; retrying: %s"
            self._logger.error(told, error, exc_info=bug)

    def forget(self) -> None:
        """End the outage."""
        self._named.clear()
