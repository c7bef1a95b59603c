"""The checks of ``kvlane doctor``, and support bundles."""
