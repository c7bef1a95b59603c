"""STOREs that are under way together stay within ``stored_bytes``, whatever they wait for."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import numpy as np
import pytest

from kvlane.errors import OverQuotaError
from tests.support.agent.customers import (
    BLOCK_BYTES,
    BUSY,
    NAMESPACE,
    QUIET,
    QUIET_NAME,
    blocks_of,
    count_found,
    keys_of,
    store,
)
from tests.support.backup.backups import disks, running
from tests.support.conversations.chats import host

COMMAND_KEYS = 1024
QUOTA_BLOCKS = 2 * COMMAND_KEYS
QUOTA = QUOTA_BLOCKS * BLOCK_BYTES
ENTRIES = {
    "tenant": f"shop={{stored_bytes: {QUOTA}}}",
    "share": f"shop={{share: 0.5, stored_bytes: {QUOTA}}}",
    "customer": f"{QUIET_NAME}={{share: 0.5, stored_bytes: {QUOTA}}}",
    "any_customer": f"shop={{customer_stored_bytes: {QUOTA}}}",
    "queued_customer": f"shop={{customer_stored_bytes: {QUOTA}, in_flight: 1}}",
}


def store_beyond(dpu, keys):
    blocks = dpu.alloc(len(keys) * BLOCK_BYTES).reshape(len(keys), -1)
    blocks[:] = blocks_of(keys)
    with pytest.raises(OverQuotaError):
        dpu.store(keys, blocks)


@pytest.mark.slow
@pytest.mark.parametrize(("transport", "sessions"), [("tcp", 1), ("udp", 1), ("shm", 3)])
@pytest.mark.parametrize("entry", ENTRIES)
def test_long_calls_that_wait_for_room_stay_within_the_quota(tmp_path, entry, transport, sessions):
    options = f"--set=tenants.{ENTRIES[entry]}", f"--set=device.transports={transport}"
    options += *disks(tmp_path / "files", capacity="512MiB"), f"--set=data.workers={sessions}"
    options += ("--set=fairness.max_wait_ms=60000",)
    keys = keys_of(QUIET, sessions * 3 * QUOTA_BLOCKS)
    with running(*options, memory="4MiB") as agent, ExitStack() as stack:
        hosts = [stack.enter_context(host(agent, NAMESPACE)) for _ in range(sessions)]
        with ThreadPoolExecutor(sessions) as pool:
            list(pool.map(store_beyond, hosts, np.split(keys, sessions)))
        assert 0 < hosts[0].exist(keys).sum() <= QUOTA_BLOCKS
        if "customer" in entry:
            assert store(hosts[0], keys_of(BUSY))
            assert count_found(hosts[0], keys_of(BUSY)) == 16
