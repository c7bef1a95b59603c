"""The checks of test_tidy.py. Each check takes text or a tree and returns its complaints."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterable, Iterator
from dataclasses import dataclass

# A bracket keeps each pattern from matching its own source.
_UNFINISHED = re.compile(r"\b(T[O]DO|F[I]XME|X[X]X)\b")
_MACHINE_PATH = re.compile(r"(?<![\w./~-])/(?:work|root)(?![\w-])")
_REGISTRY = re.compile(
    r"py[p]i\.org|python[h]osted\.org|npm[j]s\.org|proxy\.go[l]ang\.org|docker\.[i]o"
    r"|index[-]url|https?://\S+/(?:simple|packages)/"
)
_KERNEL_FILE = re.compile(r"(^|/)(\w*kernels|kernels/(jit/\w+|native/(rawmem|calls|atomics)))\.py$")
_STACK_ARRAYS = {"stack_words", "stack_bytes"}
_QUOTED_MODULE = re.compile(r'"([a-z_]\w*(?:\.\w+)+)(?::\w+)?"')


@dataclass(frozen=True)
class Ban:
    """A name that must not be used, where it may be all the same, and what to use instead."""

    pattern: str
    instead: str
    allowed: str = r"(?!)"


_EDGE = r"^(kvlane_tools/command_line/|tests/|benchmarks/|scripts/|examples/)"
BANS = (
    Ban(
        r"random\.(?!Random$|SystemRandom$)\w+",
        "an rng passed in (kvlane.base.seams.Rng)",
        # Seeds what tests that are not ours draw from the one generator of the process.
        r"^tests/conformance/child\.py$",
    ),
    Ban(
        r"numpy\.random\.(?!Generator$|default_rng$)\w+",
        "np.random.default_rng(seed), passed in",
    ),
    Ban(
        r"time\.time(_ns)?|datetime\.datetime\.(now|utcnow|today)",
        "`now` passed in (kvlane.base.seams.Clock); time.monotonic_ns at an edge",
        # Completions, KV events, members, reports, certificates and audit records carry a date.
        # Spans, conversations, tables and OPI's Ping do too; a condition names that clock's jumps.
        r"^(emulator/pyverbs/cq|tests/unit/emulator/pyverbs/test_pyverbs_cq"
        r"|dpu_agent/telemetry/events/opening"
        r"|host_driver/(nodes|control)"  # agents of 0.4.0 do not tell the date of a clear
        # An engine's start is compared with the times of its model's files.
        r"|host_driver/integrations/(file_digests|folder_name|sglang/weights)"
        r"|host_driver/integrations/vllm/keys/model_identity"
        r"|tests/engines/vllm/(stored_bytes|test_keyed_settings)"
        r"|tests/unit/host_driver/integrations/test_(folder_name|hub_weights)"
        r"|proto/kvlane/(base/tracing|control/tls/__init__)"
        r"|kvlane_tools/codec/calibration"
        r"|dpu_agent/(security/audit|base/(conditions|environment|report/run)"
        r"|control/opi/services))\.py$",
    ),
    Ban("print", "click.echo in kvlane_tools/command_line, logging elsewhere", _EDGE),
    Ban(
        r"os\.(environ|getenv|putenv)(\.\w+)?",
        "a field of the configuration, or an option of the command line",
        # The command line reads KVLANE_CONFIG and KVLANE_SET: nothing else of a pod's agent
        # reaches a command that `kubectl exec` starts.
        # Backups hide the AWS variables from their S3 client.
        rf"{_EDGE}|^(proto/kvlane/kernels/jit/folder|kvlane_tools/pytest_plugin"
        r"|dpu_agent/backup/buckets"
        # systemd and XDG name the default state folder in variables.
        r"|dpu_agent/core/generations"
        # The drop-in obeys libibverbs' variables, and reaches new interpreters by PYTHONPATH.
        r"|emulator/pyverbs/(_strict|loader)"
        # Kernels link their libraries before any configuration is read.
        r"|proto/kvlane/kernels/native/symbols"
        # Only variables reach a build under pip, its compilers, and the plugins of engines.
        r"|kvlane_tools/build_backend|proto/kvlane/kernels/jit/target"
        r"|host_driver/integrations/file_history)\.py$",
    ),
    Ban(
        # All that conda-forge's Python 3.12 and 3.14 lack and that a network program might use.
        r"os\.(memfd_create|MFD_\w+|pidfd_\w+|P_PIDFD|RWF_\w+|copy_file_range)|fcntl\.F_\w*SEAL\w*"
        r"|signal\.pidfd_send_signal|select\.EPOLLEXCLUSIVE|mmap\.MADV_FREE|socket\.(SOL_RDS"
        r"|SO_INCOMING_CPU|TCP_NOTSENT_LOWAT|IPPROTO_MPTCP|IPV6_(DONTFRAG|(RECV)?PATHMTU))",
        "system.descriptors or Linux's number, since conda-forge's Python lacks this name",
    ),
    Ban(r"select\.select", "select.poll, which also takes descriptors above 1,023"),
    # It runs the text behind -c, as the interpreter does.
    Ban("eval|exec", "a table of functions", r"^emulator/pyverbs/__main__\.py$"),
)
_UNSEEDED = {"random.Random", "numpy.random.default_rng"}


def unfinished(text: str) -> list[str]:
    """Marks of work left undone."""
    return [f"line {n}: {line.strip()}" for n, line in _lines(text) if _UNFINISHED.search(line)]


def foreign_places(text: str) -> list[str]:
    """Paths of one machine, and addresses of a package registry."""
    return [
        f"line {n}: {line.strip()}"
        for n, line in _lines(text)
        if _MACHINE_PATH.search(line) or _REGISTRY.search(line)
    ]


def stray_kernels(tree: ast.AST, path: str) -> list[str]:
    """The JIT used outside a kernel module, where the cache digest would not see an edit."""
    if _KERNEL_FILE.search(path):
        return []
    names = _imported_names(tree)
    used = {name for _, name in _used_names(tree, names)} | set(names.values())
    decorators = ("kvlane.kernels.jit.kernel", "kvlane.kernels.jit.shared_kernel")
    strays = sorted(n for n in used if n in decorators or n.split(".")[0] == "numba")
    return [f"{name} belongs in a module called *_kernels.py" for name in strays]


def freed_addresses(tree: ast.AST) -> list[str]:
    """Addresses of a kernel's own arrays, which numba frees after their last mention.

    Memory of the caller and of ``rawmem.stack_words`` stays; for other arrays ``keep``
    must come after the address is used.
    """
    return [
        complaint
        for node in ast.walk(tree)
        if isinstance(node, ast.FunctionDef)
        for complaint in _freed_in(node)
    ]


def _freed_in(function: ast.FunctionDef) -> list[str]:
    kept_from: dict[str, int] = {}
    own = {name for node in ast.walk(function) for name in _assigned_names(node)}
    for node in ast.walk(function):
        if isinstance(node, ast.Call) and _dotted(node.func, {}) == "keep":
            kept_from[_dotted(node.args[0], {})] = node.lineno
        made_by = node.value if isinstance(node, ast.Assign) else None
        if isinstance(made_by, ast.Call) and _dotted(made_by.func, {}) in _STACK_ARRAYS:
            kept_from.update(dict.fromkeys(_assigned_names(node), function.end_lineno or 0))
    complaints = []
    for node in ast.walk(function):
        if not (isinstance(node, ast.Attribute) and node.attr == "data"):
            continue
        if not (isinstance(node.value, ast.Attribute) and node.value.attr == "ctypes"):
            continue
        name = _dotted(node.value.value, {}).partition(".")[0]
        is_kept = name and (name not in own or name in kept_from)
        last_use = _last_use(node, function)
        if not is_kept or (name in own and kept_from[name] < last_use):
            complaints.append(
                f"line {node.lineno}: {function.name} uses the address of an array that numba may "
                f"have freed; take it from stack_words, or call keep after the last use"
            )
    return complaints


def _last_use(address: ast.Attribute, function: ast.FunctionDef) -> int:
    """The last line that names an address, or a variable that holds it."""
    holders = {
        name
        for node in ast.walk(function)
        if isinstance(node, ast.Assign | ast.AnnAssign) and _yields(node.value, address)
        for name in _assigned_names(node)
    }
    uses = [n.lineno for n in ast.walk(function) if isinstance(n, ast.Name) and n.id in holders]
    return max([address.lineno, *uses])


def _yields(value: ast.AST | None, address: ast.Attribute) -> bool:
    """True when an expression computes with an address, and does not just pass it to a call."""
    if isinstance(value, ast.Call) and _dotted(value.func, {}) not in ("int", "as_int", "np.int64"):
        return False
    parts = ast.iter_child_nodes(value) if value else ()
    return value is address or any(_yields(part, address) for part in parts)


def _assigned_names(node: ast.AST) -> set[str]:
    names = ast.walk(node) if isinstance(node, ast.Assign | ast.AnnAssign | ast.NamedExpr) else ()
    return {n.id for n in names if isinstance(n, ast.Name) and isinstance(n.ctx, ast.Store)}


def banned_uses(tree: ast.AST, path: str) -> list[str]:
    """Uses of what BANS names, and generators without a seed."""
    names = _imported_names(tree)
    complaints = []
    for line, name in _used_names(tree, names):
        for ban in BANS:
            if re.fullmatch(ban.pattern, name) and not re.search(ban.allowed, path):
                complaints.append(f"line {line}: {name}; use {ban.instead}")
    for node in ast.walk(tree):
        if isinstance(node, ast.Call) and not node.args and not node.keywords:
            name = _dotted(node.func, names)
            if name in _UNSEEDED:
                complaints.append(f"line {node.lineno}: {name}() without a seed; pass one")
    return complaints


def asserts_nothing(tree: ast.AST) -> list[str]:
    """A test file that cannot fail."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Assert):
            return []
        if isinstance(node, ast.Attribute) and node.attr in {"raises", "warns"}:
            return []
    return ["asserts nothing"]


def imported_modules(tree: ast.AST, module: str, *, is_package: bool) -> set[str]:
    """Dotted names that a file imports."""
    found: set[str] = set()
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            found.update(alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            base = _import_base(node, module, is_package=is_package)
            found.add(base)
            found.update(f"{base}.{alias.name}" for alias in node.names)
    return found


def named_modules(text: str) -> set[str]:
    """Dotted names in quotes, as a backend table or an entry point gives them."""
    return set(_QUOTED_MODULE.findall(text))


def dead_modules(modules: Iterable[str], used: set[str]) -> list[str]:
    """Modules that nothing uses; ``__main__`` is an entry point by its name."""
    return [m for m in sorted(modules) if m not in used and not m.endswith(".__main__")]


def _lines(text: str) -> Iterator[tuple[int, str]]:
    return enumerate(text.splitlines(), start=1)


def _import_base(node: ast.ImportFrom, module: str, *, is_package: bool) -> str:
    if not node.level:
        return node.module or ""
    parts = module.split(".")
    keep = len(parts) - node.level + (1 if is_package else 0)
    return ".".join([*parts[:keep], *([node.module] if node.module else [])])


def _imported_names(tree: ast.AST) -> dict[str, str]:
    """Local name -> the dotted name that an absolute import bound to it."""
    names: dict[str, str] = {}
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            for alias in node.names:
                top = alias.name.partition(".")[0]
                names[alias.asname or top] = alias.name if alias.asname else top
        elif isinstance(node, ast.ImportFrom) and not node.level:
            for alias in node.names:
                names[alias.asname or alias.name] = f"{node.module}.{alias.name}"
    return names


def _dotted(node: ast.AST, names: dict[str, str]) -> str:
    """``np.random.rand`` as ``numpy.random.rand``; empty when it is no chain of names."""
    if isinstance(node, ast.Name):
        return names.get(node.id, node.id)
    if isinstance(node, ast.Attribute):
        base = _dotted(node.value, names)
        return f"{base}.{node.attr}" if base else ""
    return ""


def _used_names(tree: ast.AST, names: dict[str, str]) -> Iterator[tuple[int, str]]:
    """Line and dotted name of every longest chain of names; a chain starts at an import or
    is a bare name, so that ``self.random.x`` is not mistaken for the module."""
    inner = {id(node.value) for node in ast.walk(tree) if isinstance(node, ast.Attribute)}
    for node in ast.walk(tree):
        if not isinstance(node, ast.Attribute | ast.Name) or id(node) in inner:
            continue
        root: ast.AST = node
        while isinstance(root, ast.Attribute):
            root = root.value
        if isinstance(root, ast.Name) and (root is node or root.id in names):
            yield node.lineno, _dotted(node, names)
