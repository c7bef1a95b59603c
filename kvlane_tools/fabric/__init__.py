"""Scenarios for the fabric: their files, their runs in virtual time, and their reports."""
