"""Means for tests of the fabric's scenarios."""

from click.testing import CliRunner

from kvlane_tools.command_line.main import main
from kvlane_tools.fabric.findings import findings
from kvlane_tools.fabric.playing import FabricRun
from kvlane_tools.fabric.scenario import read_scenario


def played(name, changes=None):
    return FabricRun(read_scenario(name, changes))


def told(run):
    return {each.name: each.text for each in findings(run)}


def kvlane_fabric(*words, exit_code=0):
    result = CliRunner().invoke(main, ["fabric", *map(str, words)])
    assert result.exit_code == exit_code, (result.output, result.exception)
    return result.output
