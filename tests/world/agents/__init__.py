"""Whole agents in virtual time. Only network, clocks, storage and etcd are stand-ins."""
