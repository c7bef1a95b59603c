"""The C program that checks single verbs. It links with the system's libibverbs, as users' do."""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path

from tests.support.requirements import lacking

SOURCE = Path(__file__).parents[1] / "c" / "verbs_checks.c"
CHECKS = re.findall(r"^void check_(?!endless)(\w+)", SOURCE.read_text(), re.M)


def require_headers() -> None:
    if not (shutil.which("cc") and Path("/usr/include/rdma/rdma_cma.h").exists()):
        lacking("install gcc, libibverbs-dev and librdmacm-dev")


def build_checks(folder: Path, *flags: str) -> Path:
    require_headers()
    program = folder / "verbs_checks"
    libraries = ("-libverbs", "-pthread", "-ldl")
    command = ["cc", "-D_GNU_SOURCE", "-rdynamic", *flags, SOURCE, *libraries, "-o", program]
    subprocess.run(command, check=True)
    return program


def build_program(name: str, folder: Path, *libraries: str) -> Path:
    require_headers()
    source = SOURCE.with_name(f"{name}.c")
    subprocess.run(["cc", source, *libraries, "-libverbs", "-o", folder / name], check=True)
    return folder / name
