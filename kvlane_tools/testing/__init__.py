"""The objects behind the fixtures of ``kvlane.pytest_plugin``."""
