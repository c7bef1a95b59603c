"""Catalogues of conversations without an agent."""

import shutil
from contextlib import closing

from dpu_agent.conversations.catalogue import Catalogue
from dpu_agent.conversations.database import FILE
from dpu_agent.conversations.mirrors import MirroredCatalogue
from kvlane.control.v1.conversations_pb2 import ConversationRecord

WAL = f"{FILE}-wal"


def folders_in(root, parity):
    folders = [root / str(number) for number in range(parity + 2)]
    for folder in folders:
        folder.mkdir(parents=True, exist_ok=True)
    return folders


def opened(root, parity):
    folders = folders_in(root, parity)
    return closing(MirroredCatalogue(lambda: folders, parity) if parity else Catalogue(folders))


def commit(catalogue, number, *, durable=True):
    record = ConversationRecord()
    record.facts.id = b"%d" % number
    record.facts.name = f"name {number}"
    node = number + 1, -1, number, number + 1, 1, 0, b"key %d" % number, 1, None, number, 1, 1
    with catalogue.transaction(durable=durable):
        catalogue.save(record, 0, 0)
        catalogue.insert("nodes", [(*node, b"tokens %d" % number * 100)])


def killed(tmp_path, parity):
    """Return the files as a kill leaves them, after ten commits."""
    with opened(tmp_path / "running", parity) as catalogue:
        for number in range(10):
            commit(catalogue, number)
        return shutil.copytree(tmp_path / "running", tmp_path / "killed")
