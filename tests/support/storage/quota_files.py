"""Files and backups in which release 0.3.0 has rewritten keys under ``stored_bytes``.

To write them again, run this file with that release's Python, in that release's folder.
"""

import tarfile
import tempfile
from pathlib import Path

from kvlane.control.tls import make_certificates
from tests.support.backup.backups import keys_of, run, running, target_in
from tests.support.conversations.chats import heard, host, say, tokens_of

ARCHIVE = Path(__file__).with_name("quota_files_0_3_0.tar.xz")
QUOTAS = (
    *(f"--set=tenants.{name}={{stored_bytes: 1GiB}}" for name in ("a", "b/x", "idle")),
    "--set=tenants.a/free={weight: 2}",
)
NAMESPACES = "a", "a/chat", "a/free/1", "b/x/1", "b/y"
"""The quotas have rewritten the first two and the fourth."""
NUMBERS, TOKENS, BLOCK_BYTES = range(4), 20, 4096
_POLICY = """\
rules:
  - identities: [spiffe://kvlane/host/ann]
    namespaces: ["*"]
    operations: [read, write, delete]
  - identities: [spiffe://kvlane/host/ann]
    operations: [administer]
"""


def files_at(folder):
    """The options for one directory, whose conversations outlast their holds."""
    folder.mkdir(parents=True, exist_ok=True)
    sizes = "--nvme-capacity=16MiB", "--nvme-segment=1MiB"
    return f"--nvme={folder}", *sizes, "--set=conversations.idle_s=0"


class Access:
    """The options of an agent with TLS and a policy, or with neither, and its hosts."""

    def __init__(self, folder, *, has_policy):
        self.options, self._config, self._flag = (), {}, ""
        if has_policy:
            make_certificates(folder / "tls", ["127.0.0.1"], ["ann"])
            (policy := folder / "policy.yaml").write_text(_POLICY)
            tls = f"--set=security.tls_directory={folder / 'tls/agent'}"
            self.options = tls, f"--set=security.policy_file={policy}"
            self._config = {"tls_directory": folder / "tls/ann"}
            self._flag = f" --tls-directory={folder / 'tls/ann'}"

    def host(self, agent, name):
        return host(agent, name, **self._config)

    def run(self, agent, words, exit_code=0):
        return run(agent, words + self._flag, exit_code)

    def store(self, agent, name, numbers, *, persistent=True):
        with self.host(agent, name) as dpu:
            keys = keys_of(numbers, name)
            assert dpu.store(keys, [*map(_block_of, keys)], persistent=persistent).ok.all()

    def fill(self, agent):
        """Store persistent blocks and a held conversation in each namespace."""
        for name in NAMESPACES:
            self.store(agent, name, NUMBERS)
            with self.host(agent, name) as dpu:
                (chat := dpu.conversation("chat")).hold(30 * 86_400)
                say(chat, 0, TOKENS)

    def count(self, agent, name, numbers=NUMBERS):
        """Count a namespace's blocks; their bytes must be right."""
        with self.host(agent, name) as dpu:
            found = {key: dpu.get(key) for key in keys_of(numbers, name)}
        assert all(block in (None, _block_of(key)) for key, block in found.items())
        return sum(block is not None for block in found.values())

    def require_all(self, agent, names=NAMESPACES):
        for name in names:
            assert self.count(agent, name) == len(NUMBERS), name
            with self.host(agent, name) as dpu:
                assert heard(dpu.conversation("chat")) == tokens_of(0, TOKENS).tolist(), name


def _block_of(key):
    return key * (BLOCK_BYTES // len(key))


def unpack(folder, *, has_policy=False):
    """Return a new folder with ``files`` and ``target``, as ``Access.fill`` has left them."""
    with tarfile.open(ARCHIVE) as archive:
        for member in filter(tarfile.TarInfo.isfile, archive):
            (path := folder / member.name).parent.mkdir(parents=True, exist_ok=True)
            path.write_bytes(archive.extractfile(member).read())
    return folder / ("policy" if has_policy else "plain")


def write_archive():
    with tempfile.TemporaryDirectory() as made, tarfile.open(ARCHIVE, "w:xz") as archive:
        for name in ("plain", "policy"):
            access, folder = Access(Path(made), has_policy=name == "policy"), Path(made, name)
            options = *files_at(folder / "files"), target_in(folder / "target"), *QUOTAS
            with running(*options, *access.options) as agent:
                access.fill(agent)
                access.run(agent, "backup create")
                agent.process.terminate()
                assert agent.process.wait() == 0
            archive.add(folder, name)


if __name__ == "__main__":
    write_archive()
