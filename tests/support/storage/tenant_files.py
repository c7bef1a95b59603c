"""Files and a backup in which release 0.4.0 has named only each block's tenant.

To write them again, run this file with that release's Python, in that release's folder.
"""

import tarfile
import tempfile
from pathlib import Path

from tests.support.backup.backups import run, running, target_in
from tests.support.storage.quota_files import Access, files_at

ARCHIVE = Path(__file__).with_name("tenant_files_0_4_0.tar.xz")
SHARE = "--set=tenants.shop/big={share: 0.3}"
NAMESPACES = "shop", "shop/eu/model", "shop/big/model", "other/model"
CACHE, KEPT = range(3), range(3, 5)


def unpack(folder):
    """Put ``files`` and ``target`` into a folder."""
    with tarfile.open(ARCHIVE) as archive:
        for member in filter(tarfile.TarInfo.isfile, archive):
            (path := folder / member.name).parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(archive.extractfile(member).read())


def write_archive():
    with tempfile.TemporaryDirectory() as made, tarfile.open(ARCHIVE, "w:xz") as archive:
        access, folder = Access(Path(made), has_policy=False), Path(made)
        with running(*files_at(folder / "files"), target_in(folder / "target"), SHARE) as agent:
            for name in NAMESPACES:
                access.store(agent, name, CACHE, persistent=False)
                access.store(agent, name, KEPT)
            run(agent, "backup create")
            agent.process.terminate()
            assert agent.process.wait() == 0
        for name in ("files", "target"):
            archive.add(folder / name, name)


if __name__ == "__main__":
    write_archive()
