"""The files that ``perftest --aes_xts`` needs on a device that takes wrapped keys."""

from __future__ import annotations

import shlex
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from cryptography.hazmat.primitives.keywrap import aes_key_wrap

from emulator.engines.keys import CREDENTIAL, IMPORT_KEY

AES_XTS_OPTIONS = (
    "--aes_xts",
    "--aes_block_size=4096",
    "--kek_path={keys}/import-key",
    "--credentials_path={keys}/credential",
    "--data_enc_key_app_path={keys}/new-key",
)
"""``{keys}`` stands for the folder of ``key_folder``."""
_KEY = bytes(range(32))
_NEW_KEY = """#!/bin/sh
for try in $(seq 500); do ln -s {key} "$2" 2>/dev/null && exit; sleep 0.02; done
exit 1
"""
"""Both ends draw the same file name from the clock, and each removes the file after reading it.
So this program waits for its turn, for up to 10 s."""


@contextmanager
def key_folder() -> Iterator[Path]:
    """Yield a folder with the secrets, and the program that gives perftest its key."""
    secrets = {
        "import-key": IMPORT_KEY,
        "credential": aes_key_wrap(IMPORT_KEY, CREDENTIAL),
        "key": aes_key_wrap(IMPORT_KEY, _KEY),
    }
    with tempfile.TemporaryDirectory(prefix="kvlane-keys-") as name:
        folder = Path(name)
        for file, secret in secrets.items():
            (folder / file).write_text("".join(f"{byte:#04x}\n" for byte in secret))
        (folder / "new-key").write_text(_NEW_KEY.format(key=shlex.quote(str(folder / "key"))))
        (folder / "new-key").chmod(0o700)
        yield folder
