"""On a real full disk, a catalogue refuses new rows and still removes old ones."""

import os
import shutil
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

import pytest

from kvlane.errors import StorageError
from tests.support.conversations.catalogues import commit, opened
from tests.support.repository import SOURCE_ROOTS
from tests.support.requirements import lacking

UNSHARE = ["unshare", "--user", "--map-root-user", "--mount"]


def fill(folder):
    with suppress(OSError), (folder / "foreign").open("ab", buffering=0) as file:
        while True:
            file.write(bytes(4096))


def drop_all_on_a_full_disk(folder, parity):
    with opened(folder, parity) as catalogue:
        for number in range(600):
            commit(catalogue, number)
        fill(folder)
        with pytest.raises(StorageError, match="No space"), catalogue.explained():
            grow(catalogue)
        for record in catalogue.records("1"):  # more than the write-ahead log has room for
            with catalogue.transaction():
                catalogue.delete(record.facts.id)
                catalogue.run("DELETE FROM nodes WHERE id = ?", int(record.facts.id) + 1)
            if record.facts.id == b"99":
                catalogue.wipe_journal()
            fill(folder)
        assert (catalogue.records("1"), catalogue.causes()) == ([], {})


def grow(catalogue):
    for number in range(600, 10_000):
        catalogue.require_room()
        commit(catalogue, number)


@pytest.mark.slow
@pytest.mark.parametrize("parity", [0, 1])
def test_a_disk_that_other_files_have_filled_takes_every_drop(tmp_path, parity):
    if not shutil.which("unshare") or subprocess.run([*UNSHARE, "true"], check=False).returncode:
        lacking("unshare with user namespaces")
    script = 'mount -t tmpfs -o size=20m tmpfs "$2" && exec "$0" "$@"'
    command = [*UNSHARE, "sh", "-c", script, sys.executable, __file__, tmp_path, str(parity)]
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join(map(str, SOURCE_ROOTS))}
    ended = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert ended.returncode == 0, ended.stderr


if __name__ == "__main__":
    drop_all_on_a_full_disk(Path(sys.argv[1]), int(sys.argv[2]))
