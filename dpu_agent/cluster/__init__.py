"""An agent as a node of a cluster: the sans-IO ``protocol``, and its sockets, etcd and blocks."""
