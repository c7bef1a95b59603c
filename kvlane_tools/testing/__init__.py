"""The objects behind the fixtures of ``kvlane_tools.pytest_plugin``."""
