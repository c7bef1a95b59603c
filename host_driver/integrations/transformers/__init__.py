"""A cache of prompts for transformers."""

from host_driver.integrations.transformers.prompt_cache import PromptCache

__all__ = ["PromptCache"]
