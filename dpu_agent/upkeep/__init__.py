"""The small features that look after stored blocks, each in one folder."""
