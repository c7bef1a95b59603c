"""Settings, text, the operating system and reports. Nothing here knows of blocks."""
