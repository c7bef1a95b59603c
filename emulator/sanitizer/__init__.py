"""The sanitizer: it follows each buffer from post to poll. See docs/sanitizer.md."""
