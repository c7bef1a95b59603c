"""Files that not even root can read."""

from pathlib import Path


def make_unreadable(path: Path) -> None:
    """Replace a file by a link to itself, which a write could replace again."""
    path.unlink()
    path.symlink_to(path)
