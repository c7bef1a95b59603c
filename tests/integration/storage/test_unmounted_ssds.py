"""SSDs that did not mount stop the start, and emptied or replaced ones do not."""

import subprocess
import sys
from pathlib import Path

import pytest

from host_driver.emulated import PROGRAM
from tests.support.backup.backups import found, running, store
from tests.support.requirements import lacking

BLOCKS = list(range(5))


def mount(*words):
    subprocess.run(["mount", *words], check=True)


def lose_and_find_the_mount(folder: Path, below: str) -> None:
    """This runs in a mount namespace of its own."""
    point, aside = folder / "ssd", folder / "aside"
    for path in point / below, aside:
        path.mkdir(parents=True)
    options = f"--nvme={point / below}", "--nvme-capacity=64MiB"
    options += (f"--set=state.directory={folder}",)

    def new_device():
        mount("-t", "tmpfs", "ssd", point)
        (point / below).mkdir(exist_ok=True)

    def require_refusal():
        agent = sys.executable, *PROGRAM, "--listen=127.0.0.1:0", *options
        ended = subprocess.run(agent, capture_output=True, text=True, timeout=120)
        assert (ended.returncode, f"{point} is not mounted" in ended.stderr) == (2, True), ended

    mount("--bind", folder, folder)  # a private parent lets mounts move
    new_device()
    with running(*options) as agent:
        store(agent, BLOCKS)
    mount("--move", point, aside)
    for _ in range(2):
        require_refusal()
    mount("--move", aside, point)
    with running(*options) as agent:
        assert found(agent, BLOCKS) == BLOCKS
    mount("--move", point, aside)
    new_device()
    with running(*options) as agent:
        assert found(agent, BLOCKS) == []
    subprocess.run(["umount", "--lazy", point], check=True)
    require_refusal()
    (point / below / "accept-loss").touch()
    with running(*options) as agent:
        store(agent, BLOCKS)


@pytest.mark.slow
@pytest.mark.parametrize("below", ["", "kv"])
def test_a_bare_mount_point_stops_each_start(tmp_path, below):
    if subprocess.run(["sh", "-c", "unshare --mount true"], capture_output=True).returncode:
        lacking("the right to make a mount namespace")
    own = sys.executable, "-m", "tests.integration.storage.test_unmounted_ssds", tmp_path, below
    subprocess.run(["unshare", "--mount", *own], check=True, cwd=Path(__file__).parents[3])


if __name__ == "__main__":
    lose_and_find_the_mount(Path(sys.argv[1]), sys.argv[2])
