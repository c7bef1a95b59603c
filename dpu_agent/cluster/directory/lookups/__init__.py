"""Lookups at other members in compiled code: asking for the lanes, and answering the others."""
