"""The rules of NVMe values, which hosts overwrite, unlike blocks.

``keys`` says which blocks hold a value, ``cluster_values`` which version wins, ``ties`` what
happens at equal stamps, and ``restoring`` what a restore may bring back.
"""
