"""Finds the engine that creates a connector or a tier. vLLM passes neither core nor scheduler."""

from __future__ import annotations

from host_driver.integrations.private_parts.vllm import VllmPart


class CallingEngine:
    """Create this while vLLM creates its scheduler; elsewhere it raises ``ConfigError``."""

    def __init__(self) -> None:
        self.scheduler = VllmPart.SCHEDULER.caller()
        self.core = VllmPart.CORE.caller()
        self.is_in_users_process = any(VllmPart.IN_PROCESS.callers())
