"""Follows the weights for the secondary tier, which has no part in the workers.

It calls the workers through the engine's executor, and waits for their checksums.
"""

from __future__ import annotations

from typing import Any

from host_driver.integrations.folder_name import FolderName
from host_driver.integrations.vllm.keys.epoch import Epoch
from host_driver.integrations.vllm.patches.calling_engine import CallingEngine
from host_driver.integrations.vllm.patches.control_calls import follow_weights, has_no_used_blocks
from host_driver.integrations.vllm.patches.other_ranks import follow_server
from host_driver.integrations.vllm.patches.transfers import Transfers


class TierEpoch:
    """The epoch of a tier."""

    def __init__(self, engine: CallingEngine, config: Any, folder_name: FolderName) -> None:
        self._folder_name = folder_name
        self._scheduler = engine.scheduler
        self._epoch = Epoch(workers=1)
        self._is_wanted = False
        Transfers(engine)
        # A reset of the GPU's cache alone leaves the former blocks in vLLM's CPU cache.
        follow_weights(engine, self._epoch.doubt, self._epoch.doubt)
        self._weights = follow_server(engine, config, self._epoch.doubt)

    @property
    def suffix(self) -> bytes:
        """Appended to each of vLLM's keys."""
        return (self._folder_name.value or b"") + self._epoch.suffix

    @property
    def has_folder_name(self) -> bool:
        """False while the model's folders are hashed. No request is cached until then."""
        return self._folder_name.value is not None

    def is_ready(self) -> bool:
        """Whether ``suffix`` fits the weights. If not, the next ``settle`` checks them."""
        self._is_wanted = not self._epoch.is_known
        return self._epoch.is_known

    def may_store(self) -> bool:
        """Like ``is_ready``. Another rank's weights may have changed even during the last step."""
        self._weights.poll()
        return self.is_ready()

    def reset(self) -> None:
        """Follow a reset of vLLM's CPU cache."""
        scheduler = self._scheduler
        if has_no_used_blocks(scheduler.kv_cache_manager.block_pool):
            self._epoch.reset(hides=not scheduler.pause_state)
        else:
            self._epoch.make_private()
        self._is_wanted = False

    def settle(self) -> None:
        """Check the weights if a request waits for that; call this at the end of each step.

        Only then are they final. In a pause they may not even be in memory.
        """
        if self._is_wanted and not self._scheduler.pause_state:
            self._is_wanted = False
            if not self._epoch.is_known and (checksums := self._weights.checksums()):
                self._epoch.hear(self._epoch.as_reports(checksums))
