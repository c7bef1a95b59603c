"""Files and a backup in which release 0.4.0 has bound a tenant's keys to a period.

Run this module with that release's code first in ``PYTHONPATH`` to write the archive.
"""

import tarfile
import tempfile
from pathlib import Path

from tests.support.backup.backups import run, running, store, target_in
from tests.support.conversations.chats import host, say
from tests.support.storage.quota_files import files_at

ARCHIVE = Path(__file__).with_name("period_files_0_4_0.tar.xz")
MAX_AGE_S = 315_360_000
PERIOD_END_S = 6 * MAX_AGE_S
SETTINGS = f"--set=tenants.short={{max_age_s: {MAX_AGE_S}}}", "--set=nvme.compression=zstd"
NAMESPACES = "short/model", "plain"
NUMBERS, TOKENS = [0, 1], 20
"""The first block is compressed. Each namespace has a held conversation "chat" too."""


def unpack(folder):
    """Fill a folder with ``files`` and ``target``."""
    with tarfile.open(ARCHIVE) as archive:
        archive.extractall(folder, filter="data")


def write_archive():
    with tempfile.TemporaryDirectory() as made, tarfile.open(ARCHIVE, "w:xz") as archive:
        files, target = Path(made, "files"), Path(made, "target")
        with running(*files_at(files), target_in(target), *SETTINGS) as agent:
            for name in NAMESPACES:
                store(agent, NUMBERS, name)
                with host(agent, name) as dpu:
                    (chat := dpu.conversation("chat")).hold(30 * 86_400)
                    say(chat, 0, TOKENS)
            run(agent, "backup create")
            agent.process.terminate()
            assert agent.process.wait() == 0
        for folder in files, target:
            archive.add(folder, folder.name)


if __name__ == "__main__":
    write_archive()
