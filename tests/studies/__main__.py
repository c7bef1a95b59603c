"""``make bench``: run a study, or pass a benchmark for users on to ``kvlane bench``."""

import sys

from kvlane_tools.command_line.main import main
from tests.studies.command import bench

if __name__ == "__main__":
    if sys.argv[1:2] in (["gains"], ["ceiling"]):
        main(["bench", *sys.argv[1:]], prog_name="kvlane")
    else:
        bench(prog_name="make bench")
