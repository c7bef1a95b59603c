"""The compiled part of the NVMe target: both transports, and the common Key Value commands."""
