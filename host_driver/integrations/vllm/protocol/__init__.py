"""What scheduler and workers share: settings, the cache's shape, and their messages."""
