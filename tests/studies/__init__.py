"""The studies that serve the project: each feeds a page or guards a target."""
