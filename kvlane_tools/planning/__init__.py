"""Simulations of policies, capacities and tiers over a trace, without payload or real time."""
