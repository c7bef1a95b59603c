"""Headless Chromium, as the judge of pages."""

import base64
import json
import os
import shutil
import subprocess
from contextlib import contextmanager

import numpy as np
from PIL import Image

from tests.support.requirements import lacking
from tests.support.waiting import wait_until


def _command(profile):
    """No name of a host resolves. Chromium's sandbox does not start for root."""
    if not (chromium := shutil.which("chromium")):
        lacking("chromium is not installed; it is Debian's package of that name")
    options = ["--headless", "--disable-gpu", "--disable-dev-shm-usage"]
    options += ["--no-sandbox"] * (os.geteuid() == 0)
    rules = "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"
    offline = "--disable-background-networking", "--no-proxy-server", rules
    return [chromium, *options, *offline, f"--user-data-dir={profile}"]


class Tab:
    """One tab, driven by the DevTools protocol over Chromium's pipes."""

    def __init__(self, process):
        self._process, self._session, self._number = process, {}, 0
        self.events = []
        target = self.call("Target.createTarget", url="about:blank")
        self._session = self.call("Target.attachToTarget", flatten=True, **target)
        for domain in ("Log", "Network", "Runtime"):
            self.call(f"{domain}.enable")

    def call(self, method, **params):
        self._number += 1
        request = {"id": self._number, "method": method, "params": params, **self._session}
        self._process.stdin.write(json.dumps(request).encode() + b"\0")
        self._process.stdin.flush()
        while (message := self._read()).get("id") != self._number:
            self.events.append(message)
        assert "error" not in message, message
        return message["result"]

    def _read(self):
        message = bytearray()
        while (byte := self._process.stdout.read(1)) != b"\0":
            assert byte, "chromium has ended"
            message += byte
        return json.loads(message)

    def open(self, url, width=1200, height=800):
        size = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": False}
        self.call("Emulation.setDeviceMetricsOverride", **size)
        self.events.clear()
        self.call("Page.navigate", url=url)
        self.wait_for(f"location.href == {url!r} && document.readyState == 'complete'")

    def value(self, expression):
        answer = self.call("Runtime.evaluate", expression=expression, returnByValue=True)
        assert "exceptionDetails" not in answer, answer
        return answer["result"].get("value")

    def wait_for(self, expression):
        wait_until(lambda: self.value(expression))

    def text(self, selector="body"):
        """The visible text of an element, with single spaces."""
        return " ".join(self.value(f"document.querySelector({selector!r}).innerText").split())

    def told(self, method):
        """The parameters of the events of one kind since the page was opened."""
        return [each["params"] for each in self.events if each.get("method") == method]

    def save_picture(self, picture):
        picture.write_bytes(base64.b64decode(self.call("Page.captureScreenshot")["data"]))


@contextmanager
def browser_tab(folder):
    """Run Chromium meanwhile, and give a ``Tab``."""
    pipes = "sh", "-c", 'exec "$@" --remote-debugging-pipe 3<&0 4>&1 </dev/null >&2', "sh"
    command = [*pipes, *_command(folder / "profile")]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as process:
        try:
            yield Tab(process)
        finally:
            process.terminate()


def screenshot(url, picture, size=(1200, 800)):
    """Save the first screen of a page, and return its pixels."""
    options = f"--window-size={size[0]},{size[1]}", f"--screenshot={picture}", url
    command = [*_command(picture.with_name("profile")), *options]
    subprocess.run(command, check=True, capture_output=True, timeout=120)
    with Image.open(picture) as image:
        return np.array(image.convert("RGB"))


def count_colours(pixels, colours):
    return [int((pixels == colour).all(axis=2).sum()) for colour in colours]
