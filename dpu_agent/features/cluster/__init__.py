"""An agent as a member of a cluster: sockets, etcd, and blocks from and to other agents."""
