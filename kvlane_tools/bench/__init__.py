"""Benchmarks. Each result is a ratio to a hardware limit or a peer (another product).

A side is one contestant, a turn is one measurement of one side, and a round is a turn of each.
"""
