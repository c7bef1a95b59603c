"""Code that agent and driver share: errors, limits, keys, capsules, verbs and the control API."""

from kvlane import former_names  # noqa: F401
