"""In the guest: Mooncake Store moves objects to an NVMe KV device, loads them, and removes them."""

import os
import random
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

OBJECTS, MASTER_PORT = 1000, 50051
SIZES = (100, 4096, 20_001, 65_536)
LONG_BYTES = 170 * 4096
"""Each hundredth object is so long that Mooncake cuts it into several values. It pads the last one
to 4,096 bytes, and then refuses the padded length that a Retrieve reports; so this needs none."""


def value_of(number):
    return random.Random(number).randbytes(SIZES[number % 4] if number % 100 else LONG_BYTES)


def wait_for(holds, what):
    give_up_s = time.monotonic() + 600
    while not holds():
        assert time.monotonic() < give_up_s, f"{what} did not come about"
        time.sleep(1)


def master_listens():
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", MASTER_PORT)) == 0


def use(store, keys):
    def replicas():
        return store.batch_get_replica_desc(keys).values()

    for number, key in enumerate(keys):
        assert store.put(key, value_of(number)) == 0
    on_device = lambda each: any(replica.is_local_disk_replica() for replica in each)  # noqa: E731
    wait_for(lambda: sum(map(on_device, replicas())) == OBJECTS, "the move to the device")
    segment, left = store.get_hostname(), set(keys)
    wait_for(
        lambda: left.difference_update(store.batch_replica_clear(list(left), segment)) or not left,
        "the end of the copies in memory",
    )
    assert not any(replica.is_memory_replica() for each in replicas() for replica in each)
    for number, key in enumerate(keys):
        assert store.get(key) == value_of(number), f"{key} has wrong bytes"
    assert store.batch_remove(keys, True) == [0] * OBJECTS
    assert store.batch_is_exist(keys) == [0] * OBJECTS
    print("all right", flush=True)


def main(device):
    os.environ.update(
        GLOG_minloglevel="2",
        MOONCAKE_OFFLOAD_STORAGE_BACKEND_DESCRIPTOR="nvme_kv_storage_backend",
        MOONCAKE_OFFLOAD_FILE_STORAGE_PATH=tempfile.mkdtemp(),
        MOONCAKE_OFFLOAD_HEARTBEAT_INTERVAL_SECONDS="1",
        MOONCAKE_OFFLOAD_LOCAL_BUFFER_SIZE_BYTES=str(128 << 20),
        MOONCAKE_NVME_KV_DEVICE_PATH=device,
    )
    from mooncake.store import MooncakeDistributedStore

    options = "--enable_offload=true", "--default_kv_lease_ttl=3000", "--client_ttl=3600"
    master = subprocess.Popen([Path(sys.executable).with_name("mooncake_master"), *options])
    try:
        wait_for(master_listens, "the master's start")
        store, places = MooncakeDistributedStore(), ("127.0.0.1", "P2PHANDSHAKE")
        facts = 128 << 20, 32 << 20, "tcp", "", f"127.0.0.1:{MASTER_PORT}"
        assert store.setup(*places, *facts, enable_ssd_offload=True) == 0
        use(store, [f"object-{number}" for number in range(OBJECTS)])
        store.close()
    finally:
        master.kill()


if __name__ == "__main__":
    main(sys.argv[1])
