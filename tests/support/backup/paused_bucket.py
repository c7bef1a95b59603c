"""A folder of backups as a read-only bucket, which holds a restore up at its first pack."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.parse import parse_qs, urlsplit

from tests.support.backup.backups import run
from tests.support.waiting import wait_until

_LISTED = "<Contents><Key>{}</Key><Size>{}</Size><LastModified>{}</LastModified></Contents>"


class _FolderHandler(BaseHTTPRequestHandler):
    def do_GET(self):
        url, folder = urlsplit(self.path), self.server.folder
        if "/packs/" in url.path:
            self.server.is_paused.set()
            self.server.goes_on.wait()
        if url.query:
            (prefix,) = parse_qs(url.query)["prefix"]
            rows = "".join(
                _LISTED.format(prefix + path.name, path.stat().st_size, "2020-02-02T00:00:00Z")
                for path in folder.glob(f"{prefix}*")
            )
            body = f"<ListBucketResult>{rows}</ListBucketResult>".encode()
        else:
            body = (folder / url.path.removeprefix("/bucket/")).read_bytes()
        self.send_response(200)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def do_POST(self):
        self.send_error(403)


class PausedBucket(ThreadingHTTPServer):
    """``options`` make it an agent's target."""

    def __init__(self, folder):
        super().__init__(("127.0.0.1", 0), _FolderHandler)
        self.folder = folder
        self.is_paused, self.goes_on = threading.Event(), threading.Event()
        (folder / "keys").write_text("aws_access_key_id = a\naws_secret_access_key = b\n")
        self.options = (
            "--set=backup.target=s3://bucket",
            f"--set=backup.s3_endpoint=http://127.0.0.1:{self.server_port}",
            f"--set=backup.s3_key_file={folder}/keys",
        )

    def __enter__(self):
        threading.Thread(target=self.serve_forever, args=[0.01]).start()
        return self

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()

    @contextmanager
    def restoring(self, agent, exit_code=0):
        """The body runs between a restore's checks and its first block. Gives its future."""
        with ThreadPoolExecutor(1) as thread:
            restored = thread.submit(run, agent, "backup restore", exit_code)
            try:
                wait_until(self.is_paused.is_set)
                yield restored
            finally:
                self.goes_on.set()
            restored.result()
