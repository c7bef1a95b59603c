"""Each file of an agent is harmed in turn. The directories are listed, so new files are covered."""

import re
import shutil
from contextlib import ExitStack

import numpy as np
import pytest

from dpu_agent.security.cluster_key_file import add_key
from kvlane.errors import KvlaneError
from tests.support.backup.backups import delete, disks, found, run, running, store, target_in
from tests.support.conversations.chats import heard, host, say, stats
from tests.support.offload.pipelines import KeyPlace
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

KEPT, DELETED = [0, 1, 2], [3]


def flip_a_bit(path):
    """Choose the middle one of the bytes that are in use."""
    raw = np.fromfile(path, np.uint8)
    if len(used := np.flatnonzero(raw)):
        raw[used[len(used) // 2]] ^= 1
        raw.tofile(path)


HARMS = {
    "flipped": flip_a_bit,
    "emptied": lambda path: path.write_bytes(b""),
    "zeroed": lambda path: path.write_bytes(bytes(path.stat().st_size)),
    "removed": lambda path: path.unlink(),
}


class Machine:
    """The files that a killed member with encryption has left."""

    def __init__(self, root, parity):
        self.folder, self._saved = root / "agent", root / "saved"
        self.options = disks(self.folder / "nvme", 1 + 2 * parity, parity, "4MiB")
        add_key(root / "cluster.keys")
        self.options += (
            *KeyPlace(self.folder).agent_options,
            target_in(root / "backups"),
            f"--set=state.directory={self.folder}/state",
            "--set=offload.pipeline=aes-256-gcm",
            "--set=cluster.listen=127.0.0.1:0",
            f"--set=cluster.key_file={root}/cluster.keys",
        )
        with running(*self.options) as agent, host(agent) as dpu:
            assert not store(agent, KEPT + DELETED).any()
            self.said = {"early": say(dpu.conversation("early"), 0, 40)}
            say(dropped := dpu.conversation("dropped"), 1, 20)
            dropped.drop()  # which moves the catalogue's write-ahead log into its file
            delete(agent, DELETED)
            self.said["late"] = say(dpu.conversation("late"), 2, 40)
            agent.process.kill()
            agent.process.wait()
        shutil.copytree(self.folder, self._saved)

    def files(self):
        """Directories are alike, and so are tenants' key files; the first stands for all."""
        by_name = {}
        for path in sorted(filter(lambda each: each.is_file(), self._saved.rglob("*"))):
            path = path.relative_to(self._saved)
            name = re.sub("^[0-9a-f]{64}", "", path.name)
            by_name.setdefault(
                (path.parts[0], path.parent.name == "mirror", name), self.folder / path
            )
        return list(by_name.values())

    def reset(self):
        shutil.rmtree(self.folder)
        shutil.copytree(self._saved, self.folder)

    def losses(self, agent):
        """Name what cannot be read. A wrong answer fails."""
        lost = []
        try:
            assert found(agent, DELETED) == []
            lost += sorted({*KEPT} - {*found(agent, KEPT)})
            with host(agent) as dpu:
                assert heard(dpu.conversation("dropped")) == []
                for name, said in self.said.items():
                    tokens = heard(dpu.conversation(name))
                    assert tokens == said[: len(tokens)]
                    lost += [name] if tokens != said else []
        except KvlaneError as error:
            lost.append(str(error))
        return lost


@pytest.fixture(scope="module", params=[0, 1], ids=["plain", "parity"])
def machine(request, tmp_path_factory):
    return Machine(tmp_path_factory.mktemp("machine"), request.param), request.param


def fault_after_repair(agent, path):
    if "keys" not in path.parts:
        run(agent, "storage rebuild")
    run(agent, "storage scrub")
    again = run(agent, "storage scrub")
    if repairs := [name for name, count in again.items() if name.startswith("repaired") and count]:
        return f"a second scrub has {repairs}"
    return "" if path.exists() or path.name == "lock" else "it is not made again"


def fault_after(machine, path, *, is_protected):
    """Start the agent, and return the way in which it breaks the promise."""
    with ExitStack() as stack:
        try:
            agent = stack.enter_context(running(*machine.options))
        except AssertionError as refusal:
            is_clear = "Traceback" not in str(refusal) and str(machine.folder) in str(refusal)
            return "" if is_clear and not is_protected else str(refusal)
        lost = machine.losses(agent)
        if is_protected:
            return f"{lost} are lost" if lost else fault_after_repair(agent, path)
        if not lost:
            return ""
        try:
            wait_until(lambda: stats(agent).conditions.keys() - {"disk_slow"})
        except AssertionError:
            return f"{lost} are lost without a condition"
    return ""


@pytest.mark.parametrize("harm", HARMS)
def test_parity_loses_nothing_and_any_other_loss_is_reported(machine, harm):
    machine, parity = machine
    paths, faults = machine.files(), {}
    assert {"conversations.db-wal", "deletions.journal"} <= {path.name for path in paths}
    for path in paths:
        name = path.relative_to(machine.folder)
        machine.reset()
        HARMS[harm](path)
        # The master key is the operator's secret, of which the agent must make no copy.
        is_protected = name.parts[0] == "keys" or (parity and name.name != "master.key")
        if fault := fault_after(machine, path, is_protected=is_protected):
            faults[str(name)] = fault
    assert faults == {}


def test_lost_page_checksums_need_consent_for_one_start_and_spare_the_last_backup(tmp_path):
    options = *disks(tmp_path / "files", 1), target_in(tmp_path / "target")
    with running(*options) as agent, host(agent) as dpu:
        said = say(dpu.conversation("kept"), 0, 40)
        made = run(agent, "backup create")["backup"]
    (sums,) = tmp_path.rglob("conversations.db-sums")
    sums.unlink()
    with pytest.raises(AssertionError, match=r"conversations\.accept"), running(*options):
        pass
    (consent := sums.with_name("conversations.accept")).touch()
    with running(*options) as agent, host(agent) as dpu:
        wait_until(lambda: "conversations_unverified" in stats(agent).conditions)
        assert (heard(dpu.conversation("kept")), consent.exists()) == (said, False)
    with running(*options) as agent:
        store(agent, KEPT)
        run(agent, "backup create")
        run(agent, "backup prune --keep 1")
        run(agent, f"backup restore {made}")


def test_a_member_without_its_journal_withholds_until_the_operator_keeps_its_blocks(machine):
    machine, _ = machine
    machine.reset()
    for path in list(machine.folder.rglob("deletions.journal")):
        path.unlink()
    with running(*machine.options) as agent:
        wait_until(
            lambda: "deletions.journal" in stats(agent).conditions.get("blocks_withheld", "")
        )
        run(agent, "cluster keep")
        assert machine.losses(agent) == []


def test_a_scrub_fails_for_damage_that_no_mirror_repairs(machine):
    machine, parity = machine
    machine.reset()
    with running(*machine.options) as agent:
        run(agent, "storage scrub")
        for path in machine.folder.rglob("conversations.db"):
            raw = path.read_bytes()
            path.write_bytes(raw[:-9] + bytes([raw[-9] ^ 1]) + raw[-8:])
        assert "conversations.db is damaged" in run(agent, "storage scrub", 1)["notes"][0]
        wait_until(lambda: "conversations_damaged" in stats(agent).conditions)
        if not parity:
            max(machine.folder.rglob("segment-*"), key=lambda each: any(each.read_bytes())).unlink()
            assert "files are missing" in run(agent, "storage scrub", 1)["notes"][0]


@pytest.mark.parametrize(("harm", "condition"), [("removed", "missing"), ("flipped", "refused")])
def test_a_scrub_reports_a_key_file_that_is_lost_with_its_mirror(machine, harm, condition):
    machine, _ = machine
    machine.reset()
    with running(*machine.options) as agent:
        for path in list(machine.folder.glob(f"keys/**/{'[0-9a-f]' * 64}*")):
            HARMS[harm](path)
        assert "kvlane keys destroy" in run(agent, "storage scrub", 1)["notes"][0]
        wait_until(lambda: f"keys_{condition}" in stats(agent).conditions)


def test_a_log_without_any_segment_starts_as_a_loss_that_spares_the_last_backup(tmp_path):
    options = *disks(tmp_path / "files", 2), target_in(tmp_path / "target")
    with running(*options) as agent:
        store(agent, KEPT)
        made = run(agent, "backup create")["backup"]
    for path in list(tmp_path.rglob("segment-*")):
        path.unlink()
    with running(*options) as agent:
        wait_until(lambda: "files_damaged" in stats(agent).conditions)
    with running(*options) as agent:
        store(agent, DELETED)
        run(agent, "backup create")
        run(agent, "backup prune --keep 1")
        run(agent, f"backup restore {made}")
        assert found(agent, KEPT) == KEPT
