"""A real S3 server on loopback: SeaweedFS, with its telemetry off."""

import json
import shutil
import subprocess
from contextlib import ExitStack, contextmanager
from pathlib import Path

from obstore.store import S3Store

from tests.support.ports import held_port
from tests.support.repository import ROOT
from tests.support.requirements import lacking
from tests.support.waiting import wait_until

ACCESS_KEY, SECRET_KEY, BUCKET = "test", "testsecret", "backups"


@contextmanager
def s3_server(folder: Path):
    """Give the server's URL and its process."""
    if not (weed := shutil.which("weed") or shutil.which(ROOT / ".tools/seaweedfs/bin/weed")):
        lacking("SeaweedFS is not installed; run scripts/install-tools s3")
    keys = [{"accessKey": ACCESS_KEY, "secretKey": SECRET_KEY}]
    user = {"name": "test", "credentials": keys, "actions": ["Admin", "Read", "Write", "List"]}
    (config := folder / "s3.json").write_text(json.dumps({"identities": [user]}))
    parts = [
        f"{part}.port{kind}"
        for part in ("master", "volume", "filer", "s3")
        for kind in ("", ".grpc")
    ]
    held = ExitStack()
    ports = {part: held.enter_context(held_port()) for part in parts}
    words = [f"-{part}={port}" for part, port in ports.items()]
    words += [f"-dir={folder}", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false"]
    words += ["-master.peers=none", "-s3", "-s3.port.iceberg=0", f"-s3.config={config}"]
    words += ["-volume.max=32", "-master.volumeSizeLimitMB=256", "-volume.preStopSeconds=0"]
    url = f"http://127.0.0.1:{ports['s3.port']}"
    store = S3Store(
        BUCKET,
        endpoint=url,
        region="us-east-1",
        access_key_id=ACCESS_KEY,
        secret_access_key=SECRET_KEY,
        client_options={"allow_http": True},
    )

    def takes_objects():
        assert server.poll() is None, (folder / "log").read_text()
        try:
            return store.put("ready", b"ready")  # this server makes the bucket by itself
        except Exception:
            return False

    with (
        held,
        (folder / "log").open("w") as log,
        subprocess.Popen([weed, "server", *words], cwd=folder, stdout=log, stderr=log) as server,
    ):
        try:
            wait_until(takes_objects)
            yield url, server
        finally:
            server.kill()
