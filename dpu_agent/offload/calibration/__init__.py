"""The steps ``fast`` and ``strong``, which code a KV block by the tables of its model."""
