"""The limits of the files that users name; docs/reference/limits.md states them."""

MAX_SETTINGS_FILE_BYTES = 16 << 20
"""A file that is read whole and has no other limit: settings, profiles, policies and keys."""
MAX_PEM_FILE_BYTES = 1 << 20
MAX_RECORD_CHARS = 256 << 20
"""A record of a streamed file, with the blank lines before it."""
MAX_PASSAGES_CHARS = 64 << 20
"""The beginning of a text, from which passages are taken."""
MAX_PIPED_LOG_BYTES = 1 << 30
"""A log whose end can only be reached by reading all of it."""
WRITER_WAIT_S = 10
"""Time for which a named pipe that is read whole may lack a writer."""
