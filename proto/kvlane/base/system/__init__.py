"""Facts and descriptors of this process and its machine."""
