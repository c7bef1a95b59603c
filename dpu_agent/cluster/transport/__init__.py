"""Messages between members, and calls to etcd."""
