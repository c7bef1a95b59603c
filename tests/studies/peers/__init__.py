"""The clients and servers of the peers that only the studies compare with."""
