"""A cache of the Hugging Face hub, laid out as its client does."""

from __future__ import annotations

from hashlib import sha1, sha256
from pathlib import Path


def download(cache: Path, commit: str, weights: bytes, *, is_large: bool = True) -> Path:
    """Make a commit the newest of ``a/model``, and return the link to its weights."""
    repository = cache / "models--a--model"
    snapshot = repository / "snapshots" / commit
    for folder in (snapshot, repository / "blobs", repository / "refs"):
        folder.mkdir(parents=True, exist_ok=True)
    (repository / "refs" / "main").write_text(commit)
    for name, content in {"config.json": b"{}", "model.safetensors": weights}.items():
        in_git = sha1(b"blob %d\0" % len(content) + content, usedforsecurity=False)
        blob = (sha256(content) if is_large and content is weights else in_git).hexdigest()
        (repository / "blobs" / blob).write_bytes(content)
        (snapshot / name).symlink_to(f"../../blobs/{blob}")
    return snapshot / "model.safetensors"
