"""The members that keep a key's directory entries, and its replicas."""
