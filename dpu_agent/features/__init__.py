"""The features of an agent, each in one folder and with one protocol."""
