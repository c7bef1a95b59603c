"""Runs ``kvlane agent`` as a program that knows the backend of ``stamps``."""

from kvlane_tools.command_line.agent import agent
from tests.studies.data_path.stamps import stamped_backend

if __name__ == "__main__":
    with stamped_backend():
        agent()
