"""The inventory and lifecycle services of the Open Programmable Infrastructure project."""
