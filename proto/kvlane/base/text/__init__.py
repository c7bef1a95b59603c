"""Readers of files, numbers, sizes and YAML as people write them."""
