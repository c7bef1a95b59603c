"""The messages and services of a cluster, whose package name is on the wire."""
