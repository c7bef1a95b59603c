"""Headless Chromium, as the judge of pages."""

import shutil
import subprocess

import numpy as np
from PIL import Image

from tests.support.requirements import lacking


def screenshot(url, picture, size=(1200, 800)):
    """Save the first screen of a page, and return its pixels. No name of a host resolves."""
    if not (chromium := shutil.which("chromium")):
        lacking("chromium is not installed; it is Debian's package of that name")
    options = "--headless", "--no-sandbox", "--disable-gpu", "--disable-dev-shm-usage"
    rules = "--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.0.0.1"
    offline = "--disable-background-networking", "--no-proxy-server", rules
    files = f"--user-data-dir={picture.with_name('profile')}", f"--screenshot={picture}", url
    command = [chromium, *options, *offline, f"--window-size={size[0]},{size[1]}", *files]
    subprocess.run(command, check=True, capture_output=True, timeout=120)
    with Image.open(picture) as image:
        return np.array(image.convert("RGB"))


def count_colours(pixels, colours):
    return [int((pixels == colour).all(axis=2).sum()) for colour in colours]
