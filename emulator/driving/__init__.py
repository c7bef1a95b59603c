"""Forking and error codes for devices that have no thread of their own."""
