"""The settings in vLLM's ``kv_connector_extra_config``."""

from __future__ import annotations

import logging
import re
from dataclasses import dataclass

from host_driver.integrations.by_salt import require_tenant
from host_driver.integrations.given_settings import EngineSettings
from kvlane.errors import ConfigError
from kvlane.limits import MAX_ENGINE_HOLD_S

_MEDIUM = re.compile(r"[A-Za-z0-9_-]{1,32}")
_logger = logging.getLogger(__name__)


@dataclass(frozen=True, slots=True, kw_only=True)
class ConnectorSettings(EngineSettings):
    """Settings of one vLLM engine."""

    OPTION = "kv_connector_extra_config"
    POSITIVE = ("deadline_ms", "staging_bytes")
    SWITCHES = ("tenant_by_salt", "split_heads", "compute_if_faster")

    deadline_ms: int = 3_000
    """The longest that a request waits while none of its blocks arrives. It then computes them."""
    by_layer: bool = False
    """Compute a prompt while its layers arrive. The step's other requests wait for them too."""
    staging_bytes: int = 256 << 20  # larger batches spare the GIL, but delay short loads
    """Host memory through which a rank's loads pass, in batches of an eighth of it and of at least
    one block. Saves take half as much again, and a GPU pins both. The driver's setting of this name
    is another one."""
    split_heads: bool = False
    """Store each KV head by itself, so that engines of any tensor parallelism share blocks."""
    compute_if_faster: bool = True
    """Compute a hit, or its end, if the measured speeds and queues say that this is faster."""
    max_hold_s: float = 0
    """The longest hold that a request may ask for, up to a day. With 0, clients neither hold nor
    release."""
    clients_may_replace: bool | None = None
    """Obey ``kvlane_replace``, at most once in 10 s. It deletes held blocks too, so if this is not
    set, it is on only while ``max_hold_s`` is 0."""
    save_answers: bool | None = None
    """Save all answers, or none. If not set, save those that later prompts are likely to repeat."""
    tenant_by_salt: bool = False
    """Make each ``cache_salt`` a customer below the tenant, with a quota and keys of its own."""
    event_medium: str = "STORAGE"
    """The medium in the KV events of the agent's blocks, by which a router weighs them."""

    def __post_init__(self) -> None:
        EngineSettings.__post_init__(self)  # super() fails in a dataclass with slots
        for name in ("clients_may_replace", "save_answers"):
            if not isinstance(value := getattr(self, name), bool | None):
                raise ConfigError(f"{name} is {value!r:.80}; write true or false, without quotes")
        if self.clients_may_replace is None:
            object.__setattr__(self, "clients_may_replace", not self.max_hold_s)
        if not (isinstance(self.event_medium, str) and _MEDIUM.fullmatch(self.event_medium)):
            raise ConfigError(
                f"event_medium is {self.event_medium!r:.80}; write up to 32 letters, digits, - or _"
            )
        if (
            type(self.max_hold_s) not in (int, float)
            or not 0 <= self.max_hold_s <= MAX_ENGINE_HOLD_S
        ):
            raise ConfigError(
                f"max_hold_s is {self.max_hold_s!r:.80}; write 0 to {MAX_ENGINE_HOLD_S}"
            )
        if self.tenant_by_salt:
            require_tenant(self)
        if self.driver.pipeline:
            self.load_whole_blocks("a pipeline decodes whole blocks")
        if self.split_heads:
            self.load_whole_blocks("split_heads is on")

    def load_whole_blocks(self, reason: str) -> None:
        """Turn ``by_layer`` off, and log the reason if it was on."""
        if self.by_layer:
            _logger.warning("kvlane: by_layer is off, because %s", reason)
            object.__setattr__(self, "by_layer", False)

    @property
    def exchange_ms(self) -> int:
        """A third of the deadline: one each for the lookup, the load and its last, late call."""
        return max(1, self.deadline_ms // 3)
