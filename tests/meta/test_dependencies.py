"""pyproject.toml asks for exactly what the code imports, and each line of it has a reason."""

from __future__ import annotations

import ast
import re
import sys
import tomllib

import pytest
from packaging.requirements import Requirement

from tests.support import tidy
from tests.support.repository import PACKAGES, ROOT, module_name, package_files

DISTRIBUTIONS = {
    "backports": "backports-zstd",
    "compression": "backports-zstd",  # its name in the standard library of Python 3.14
    "opentelemetry": "opentelemetry-sdk",
    "google": "protobuf",
    "google_crc32c": "google-crc32c",
    "grpc": "grpcio",
    "grpc_health": "grpcio-health-checking",
    "grpc_reflection": "grpcio-reflection",
    "huggingface_hub": "huggingface-hub",
    "llvmlite": "numba",  # numba's own half; always of the version that numba wants
    "prometheus_client": "prometheus-client",
    "yaml": "pyyaml",
    "zmq": "pyzmq",
}
"""Import name -> distribution, where they differ."""

EXTRAS = (
    "codec",
    "compression",
    "cuda",
    "cuda13",
    "etcd",
    "events",
    "hardware",
    "otel",
    "parity",
    "pcap",
    "pytest",
    "s3",
)
ENGINES = {"lmcache", "safetensors", "sglang", "vllm"}
"""They import us, so they are there; none is ever installed for our sake."""


def requirements(name: str) -> list[Requirement]:
    """The list called ``name`` in pyproject.toml."""
    file = tomllib.loads((ROOT / "pyproject.toml").read_text())
    lists = file["build-system"] | file["project"] | file["project"]["optional-dependencies"]
    return [Requirement(line) for line in lists[name]]


def imported_distributions() -> set[str]:
    """Distributions that the shipped code imports, at the top of a file or later."""
    tops: set[str] = set()
    for path in package_files():
        tree = ast.parse(path.read_text())
        is_package = path.name == "__init__.py"
        names = tidy.imported_modules(tree, module_name(path), is_package=is_package)
        tops |= {name.partition(".")[0] for name in names}
    tops |= {"google"}  # only generated code imports it
    foreign = tops - set(sys.stdlib_module_names) - set(PACKAGES)
    return {DISTRIBUTIONS.get(top, top) for top in foreign}


@pytest.mark.slow
def test_the_core_is_what_the_code_imports() -> None:
    core = {requirement.name for requirement in requirements("dependencies")}
    optional = {r.name for extra in EXTRAS for r in requirements(extra)}
    building = {requirement.name for requirement in requirements("requires")}
    assert imported_distributions() - optional - building - ENGINES == core


def test_every_dependency_has_its_reason() -> None:
    text = (ROOT / "ARCHITECTURE.md").read_text()
    section = re.search(r"^## Dependencies\n(.*?)(?=^## |\Z)", text, re.M | re.S)
    assert section
    listed = re.findall(r"^\| `([\w-]+)` \|[^|]+\| [^|]{15,} \|$", section.group(1), re.M)
    lists = ("dependencies", *EXTRAS, "test")
    wanted = {r.name for name in lists for r in requirements(name)}
    assert sorted(listed) == sorted(wanted)
