"""Connection management (CM): connects queue pairs by exchanging management datagrams (MADs).

``states`` has the state table and ``manager`` applies it, without I/O. ``service`` runs a manager
on queue pair 1 of a NIC, and ``rendezvous`` finds the NIC behind an IP address and port. The
consumer is the code that calls the manager and receives its events, such as ``endpoint``, the
state behind a CM ID of either drop-in.
"""
