"""The report as a browser shows it."""

from xml.etree import ElementTree

import pytest

from kvlane.kernels.jit import JIT_ENABLED
from tests.support.browser import count_colours, screenshot
from tests.support.roce.fabrics import kvlane_fabric

pytestmark = pytest.mark.skipif(not JIT_ENABLED, reason="a scenario has thousands of packets")
RED, ORANGE, BLUE = (0xC4, 0x16, 0x1C), (0xE0, 0x8A, 0x00), (0x00, 0x72, 0xB2)
SIZES = [{"incast": {"flow_bytes": size}} for size in ("1KiB", "64KiB")]


def report(folder, *words):
    kvlane_fabric("simulate", *words, "--report", path := folder / "report.html")
    return path


def pixels(path, colours):
    """Count the pixels of some colours in the first screen."""
    return count_colours(screenshot(path.as_uri(), path.with_suffix(".png")), colours)


@pytest.mark.slow
def test_chromium_shows_a_fault_and_the_paused_and_busy_links(tmp_path):
    red, orange, blue = pixels(report(tmp_path, "victim"), (RED, ORANGE, BLUE))
    assert (red > 1000, orange > 1000, blue > 100) == (True, True, True)
    calm = report(tmp_path, "victim", "--set=traffic=[flow: {source: h0, target: h1}]")
    red, orange, blue = pixels(calm, (RED, ORANGE, BLUE))
    assert (red < 100, orange < 100, blue > 500) == (True, True, True), "the legend has each"


def test_the_report_names_its_settings_seed_and_command_and_each_link(tmp_path):
    path = report(tmp_path, "fat-tree", "--set=seed=7", f"--set=traffic={SIZES}")
    root = ElementTree.fromstring(path.read_text().partition("\n")[2])
    sections = {each[0].text: each for each in root.iter("section")}
    texts = {name: " ".join(each.itertext()) for name, each in sections.items()}
    assert all(each in texts["Settings"] for each in ("seed 7", "pfc 3", "48 of 100 Gb/s"))
    assert "simulate fat-tree --set=seed=7" in texts["This run"]
    assert texts["Topology"].count("busy ") == 2 * 48 + 1
    assert len(list(sections["Slowdown by flow size"].iter("polyline"))) == 3
