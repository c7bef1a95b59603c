"""The members of a cluster, and the sealed messages between them."""
