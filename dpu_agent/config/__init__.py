"""The settings of an agent. ``agent.py`` has the whole, and most of its sections."""

from dpu_agent.config.agent import (
    AgentConfig,
    BackupConfig,
    ControlConfig,
    ConversationsConfig,
    DeviceConfig,
    EventsConfig,
    SessionsConfig,
    StateConfig,
    TracingConfig,
)
from dpu_agent.tenants.config import TenantConfig
from kvlane.base.settings.agent_settings import (
    DEFAULT_SPIN_US,
    DataConfig,
    HbmConfig,
    MetricsConfig,
    NvmeConfig,
    StoreConfig,
)

__all__ = [
    "DEFAULT_SPIN_US",
    "AgentConfig",
    "BackupConfig",
    "ControlConfig",
    "ConversationsConfig",
    "DataConfig",
    "DeviceConfig",
    "EventsConfig",
    "HbmConfig",
    "MetricsConfig",
    "NvmeConfig",
    "SessionsConfig",
    "StateConfig",
    "StoreConfig",
    "TenantConfig",
    "TracingConfig",
]
