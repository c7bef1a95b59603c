"""`python -m tests.systemd`: the agent under its delivered unit, in a Debian that runs systemd.

It boots a virtual machine, and needs root and
`apt-get install mmdebstrap qemu-system-x86 e2fsprogs`.
The first run fetches Debian's packages. Everything that it starts ends with it.
"""

from __future__ import annotations

import argparse
import signal
import sys
import tempfile
from collections.abc import Iterable
from pathlib import Path

from tests.systemd.machine import console_of, virtual_machine
from tests.systemd.root import PYTHON_VERSION, BuildError, build, cache_folder, make_disk

GOOD, BAD, NO_RESULT, INTERRUPTED = 0, 1, 2, 130
LIMIT_S = 3600
CHECKS = 11
"""How many there must be, so that none is lost by a mistake."""
_MARK = "kvlane-check: "


def options(arguments: list[str]) -> argparse.Namespace:
    """The parsed command line."""
    parser = argparse.ArgumentParser(prog="python -m tests.systemd", description=__doc__)
    parser.add_argument(
        "--wheel", type=Path, metavar="FILE", help="the kvlane to install, instead of a new wheel"
    )
    parser.add_argument("--verbose", action="store_true", help="print all that the guest prints")
    opts = parser.parse_args(arguments)
    if not (opts.wheel or sys.version.startswith(f"{PYTHON_VERSION}.")):
        parser.error(f"the kernels must fit Debian's Python {PYTHON_VERSION}; run make systemd")
    return opts


def verdict_on(lines: Iterable[str], *, verbose: bool) -> int:
    """Read what the guest prints until its checks have ended, and sum up."""
    passed = failed = 0
    said: list[str] = []
    for line in lines:
        said.append(line)
        if verbose:
            print(line, flush=True)
        if _MARK not in line:
            continue
        news = line.partition(_MARK)[2]
        if news == "end":
            print(f"{passed} passed, {failed} failed")
            return GOOD if (passed, failed) == (CHECKS, 0) else BAD
        passed += news.startswith("passed")
        if news.startswith("failed"):
            failed += 1
            if not verbose:
                print("\n".join(said))
        print(news, flush=True)
        said.clear()
    print("\n".join(said[-40:]), file=sys.stderr)
    print("systemd: no result: the guest has ended before its checks", file=sys.stderr)
    return NO_RESULT


def main() -> int:
    """Build, boot, check, clean up."""
    opts = options(sys.argv[1:])
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    signal.signal(signal.SIGALRM, signal.default_int_handler)
    cache = cache_folder()
    cache.mkdir(parents=True, exist_ok=True)
    try:
        with tempfile.TemporaryDirectory(prefix="guest-", dir=cache) as name:
            root = build(cache, opts.wheel, Path(name))
            make_disk(root)
            signal.alarm(LIMIT_S)
            guest = virtual_machine(root)
            with console_of(guest) as lines:
                return verdict_on(lines, verbose=opts.verbose)
    except (BuildError, OSError) as error:
        print(f"systemd: no result: {error}", file=sys.stderr)
    return NO_RESULT


if __name__ == "__main__":
    try:
        sys.exit(main())
    except KeyboardInterrupt:
        sys.exit(INTERRUPTED)
