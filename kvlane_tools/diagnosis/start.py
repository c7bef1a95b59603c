"""All that would stop an agent's start, found by its own checks wherever those only read."""

from __future__ import annotations

import errno
import os
import socket
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from importlib.util import find_spec
from pathlib import Path

from dpu_agent.base.conditions import REMEDIES
from dpu_agent.config import AgentConfig
from dpu_agent.core.agent_memory import lanes_of
from dpu_agent.core.feature import Check
from dpu_agent.core.open_tiers import top_shape
from dpu_agent.offload.custom_steps import CustomSteps
from dpu_agent.offload.key_directory import KeyDirectory
from dpu_agent.offload.key_service import MasterKeyFile, open_key_service
from dpu_agent.offload.needed_keys import NeededKeys
from dpu_agent.offload.profile import Accelerators
from dpu_agent.offload.tables_directory import TablesDirectory
from dpu_agent.offload.tenant_key_files import MIRROR
from dpu_agent.runtime.features import features_of
from dpu_agent.security.audit_file import end_of_chain
from dpu_agent.security.audit_keys import read_signing_key
from dpu_agent.security.policy import parse_policy, read_policy_file
from dpu_agent.security.trust import Trust, is_loopback, require_named_callers
from dpu_agent.segments import layout
from dpu_agent.segments.config import SegmentLogConfig
from dpu_agent.segments.parity.erasure import isal
from dpu_agent.segments.parity.stripe_set import place, survey
from dpu_agent.segments.start.opening import agree_on_log, require_segment_bytes
from dpu_agent.segments.volume import DirectoryVolume
from dpu_agent.tiers.ssd.mounts import KnownMounts
from dpu_agent.tiers.ssd.nvme import log_config_of, readable_directories
from emulator.nic.links import RAW, UDP
from emulator.nic.options import NicOptions
from kvlane.base.settings.config import load_mapping, parse_endpoint
from kvlane.control.choices import require_protection
from kvlane.control.tls import TlsDirectory
from kvlane.errors import ConfigError, KvlaneError, StorageFormatError
from kvlane.transport.verbs.backends import options_type
from kvlane.transport.verbs.transports import RDMA
from kvlane_tools.diagnosis.findings import OK, PROBLEM, WARNING, ExaminedMachine, Finding, judged
from kvlane_tools.diagnosis.stored_blocks import check_stored_blocks


def check_start(machine: ExaminedMachine) -> Iterator[Finding]:
    """Yield a finding for each cause; one failed check does not hide the next."""
    if machine.agent_runs:
        found = f"runs at {machine.config.control.listen}; ports in use count as its own"
        yield Finding(OK, "agent", found)
    features = partial(_features, agent_runs=machine.agent_runs)
    for part in _security, _offload, features, _nic, _addresses, _storage, _extras:
        for name, check in part(machine.config):
            try:
                if isinstance(result := check(), Finding):
                    yield result
            except OSError as error:
                found = f"{error.filename or name}: {error.strerror or error}"
                yield Finding(PROBLEM, name, found, "correct the setting, or the permissions")
            except KvlaneError as error:
                if not _is_address_in_use(error):
                    yield Finding(PROBLEM, name, error.cause, error.remedy or "correct the setting")
                elif not machine.agent_runs:
                    remedy = f"{error.remedy}, unless the agent runs already"
                    yield Finding(WARNING, name, error.cause, remedy)


def is_in_use(listen: str) -> bool:
    """Return whether a program of this machine has taken a TCP address."""
    try:
        _require_tcp_port("", listen, {})
    except ConfigError as error:
        return _is_address_in_use(error)
    return False


def _is_address_in_use(error: BaseException | None) -> bool:
    while error is not None and not isinstance(error, OSError):
        error = error.__cause__ or error.__context__
    return error is not None and error.errno == errno.EADDRINUSE


def _security(config: AgentConfig) -> Iterator[Check]:
    security, audit = config.security, config.audit
    if security.tls_directory:
        yield "TLS", partial(_certificate, config)
    yield "callers", partial(_callers, config)
    yield "callers", partial(Trust, security)
    if path := security.policy_file:
        yield "policy", lambda: parse_policy(read_policy_file(path), path)
    if audit.file:
        yield "audit key", partial(read_signing_key, Path(audit.signing_key_file))
        yield "audit log", partial(_audit_log, config)


def _callers(config: AgentConfig) -> Finding | None:
    hosts = config.hosts_for_callers()
    require_named_callers(config.security, hosts)
    for name, host in () if config.security.trusted_networks else hosts.items():
        if name not in ("control.listen", "cluster.listen") and not is_loopback(host):
            found = f"{name} has no TLS, so it refuses all other machines"
            return Finding(WARNING, "callers", found, "name them in security.trusted_networks")
    return None


def _certificate(config: AgentConfig) -> Finding:
    is_member = bool(config.cluster.listen)
    files = TlsDirectory(config.security.tls_directory, of_agent=True, of_member=is_member).files
    if not files.is_listed:
        found = "ca.pem does not list the issuer of cert.pem"
        return Finding(WARNING, "TLS", found, "add it, unless only the hosts' ca.pem is to list it")
    end, names = files.near_end(), ", ".join(files.addresses)
    return judged(not end, WARNING, "TLS", end or f"for {names} until {files.expires}", "renew it")


def _audit_log(config: AgentConfig) -> None:
    _require_writable_file(path := Path(os.path.realpath(config.audit.file)))
    if path.exists() and not path.is_file():
        raise ConfigError(f"{path} is no regular file; set audit.file to one")
    try:
        key = read_signing_key(Path(config.audit.signing_key_file))
    except ConfigError:
        return  # it has a finding of its own
    end_of_chain(path, key.public_key())


def _offload(config: AgentConfig) -> Iterator[Check]:
    yield "profile", partial(Accelerators, config.offload.profile, model_rates=False)
    pipelines = config.tenant_table().pipelines.values()
    if config.offload.steps or any("@" in each for each in pipelines):
        yield "steps", partial(CustomSteps, config.offload.steps, pipelines)
    if config.offload.tables_directory:
        yield "tables", partial(TablesDirectory, config.offload.tables_directory)
    yield "stored keys", partial(_needed_keys, config)
    if config.offload.key_directory:
        yield "keys", partial(_keys, config)
        if not os.path.exists(path := Path(config.offload.key_directory)):
            yield "keys", partial(_require_folder, path)
        elif config.nvme.parity:
            yield "key mirror", partial(_key_mirror, path)


def _key_mirror(directory: Path) -> Finding:
    """Parity outlasts a disk only if the keys do."""
    mirror = directory / MIRROR
    is_apart = os.path.lexists(mirror) and mirror.lstat().st_dev != directory.stat().st_dev
    found = f"{mirror} is {'on' if is_apart else 'not on'} another file system than the keys"
    remedy = "mount a folder of another disk there, unless the keys' volume is replicated"
    return judged(is_apart, WARNING, "key mirror", found, remedy)


def _needed_keys(config: AgentConfig) -> Finding | None:
    needed = NeededKeys(readable_directories(config.nvme))
    if not config.offload.key_directory:
        needed.require_none()
    elif needed.is_undecided(directory := KeyDirectory(config.offload)):
        found = f"{directory.path} has no keys; the start makes them, unless a block is encrypted"
        return Finding(WARNING, "stored keys", found, "if it has had keys, mount or restore it")
    else:
        needed.require_all(directory)
    return None


def _keys(config: AgentConfig) -> None:
    if isinstance(service := open_key_service(config.offload), MasterKeyFile):
        service.read()
    if os.path.exists(path := Path(config.offload.key_directory)):
        directory = KeyDirectory(config.offload)
        own = directory.read("")
        for keys in own, *directory.tenants():
            for key_id in keys.wrapped:
                directory.unwrap(keys, key_id)
        if not own.wrapped:
            _require_folder(path)


def _features(config: AgentConfig, *, agent_runs: bool) -> Iterator[Check]:
    """A feature's check "address" binds its port, which a running agent has."""
    for feature in features_of(config):
        yield from (c for c in feature.checks(config) if not (agent_runs and c[0] == "address"))


def _cluster_nic(config: AgentConfig) -> None:
    kind, given = options_type(config.device.verbs), config.cluster.device_options
    nic: object = load_mapping(kind, given, "cluster.device_options")
    if isinstance(nic, NicOptions) and (nic.link == RAW or nic.pcap or nic.trace):
        raise ConfigError(
            "cluster.device_options allow one port, and a node needs two; use neither the raw "
            "link nor pcap or trace there"
        )


def _emulated_nic(config: AgentConfig) -> NicOptions | None:
    if config.device.verbs != "emulator":
        return None
    return load_mapping(NicOptions, config.device.options, "device.options")


def _nic(config: AgentConfig) -> Iterator[Check]:
    """Opening the NIC itself would compile kernels and replace its captures."""
    nic = _emulated_nic(config)
    if config.cluster.listen:
        yield "cluster NIC", partial(_cluster_nic, config)
    if config.device.shared_directory:
        yield "shared memory", partial(_require_folder, Path(config.device.shared_directory))
    is_plain = RDMA in config.transports() or (nic is not None and nic.link == RAW)
    if config.security.requires_psp() and is_plain:
        yield "data path", partial(require_protection, "none", "security.data_path")
    if nic is not None:
        for name in filter(None, (nic.pcap, nic.trace)):
            yield "capture", partial(_require_writable_file, Path(name))
        if nic.link == RAW:
            yield "raw link", partial(_require_raw_link, nic.interface)


def _require_raw_link(interface: str) -> None:
    if interface not in (name for _, name in socket.if_nameindex()):
        raise ConfigError(f"there is no interface {interface!r}; name one that `ip link` lists")
    try:
        socket.socket(socket.AF_PACKET, socket.SOCK_RAW).close()
    except PermissionError:
        raise ConfigError("the raw link needs CAP_NET_RAW; grant it, or use the udp link") from None


def _addresses(config: AgentConfig) -> Iterator[Check]:
    listens = {
        "control.listen": config.control.listen,
        "control.health_listen": config.control.health_listen,
        "metrics.listen": config.metrics.listen,
        **config.events.tcp_addresses(),
    }
    for feature in features_of(config):
        listens |= feature.addresses(config)
    taken: dict[str, str] = {}
    for name, listen in listens.items():
        if listen:
            yield "address", partial(_require_tcp_port, name, listen, taken)
    if (nic := _emulated_nic(config)) and nic.link == UDP and UDP in config.transports():
        ports = 1 if nic.pcap or nic.trace else lanes_of(config)
        yield "address", partial(_require_udp_ports, nic.listen, ports, config.cluster.listen)


def _require_apart(name: str, listen: str, taken: dict[str, str]) -> None:
    host, port = parse_endpoint(listen)
    for other, (other_host, other_port) in ((n, parse_endpoint(at)) for n, at in taken.items()):
        overlaps = host == other_host or {host, other_host} & {"0", "0.0.0.0", "::"}
        if port and port == other_port and overlaps:
            raise ConfigError(f"{name} and {other} both have port {port}; change one")


def _require_tcp_port(name: str, listen: str, taken: dict[str, str]) -> None:
    _require_apart(name, listen, taken)
    taken[name] = listen
    host, port = parse_endpoint(listen)
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    _try_address(f"{name} {listen}", lambda: socket.create_server((host, port), family=family))


def _require_udp_ports(listen: str, count: int, gossip: str) -> None:
    host, first = parse_endpoint(listen)
    if ":" in host:
        raise ConfigError(f"device.options.listen is {listen}; the udp link needs IPv4")
    for port in range(first, first + count) if first else [0]:
        if gossip:
            _require_apart("device.options.listen", f"{host}:{port}", {"cluster.listen": gossip})
        with socket.socket(type=socket.SOCK_DGRAM) as probe:
            _try_address(f"device.options.listen {host}:{port}", partial(probe.bind, (host, port)))


def _try_address(what: str, bind: Callable[[], socket.socket | None]) -> None:
    try:
        if opened := bind():
            opened.close()
    except (OSError, OverflowError, TypeError, UnicodeError) as error:
        cause = str(getattr(error, "strerror", None) or error).partition(" (while")[0]
        raise ConfigError(f"{what}: {cause}; choose a free address of this machine") from None


class _UnlockedVolume(DirectoryVolume):
    """A directory of the log that is only read, so that its agent may run."""

    def __init__(self, path: Path) -> None:
        self._path, self._flags, self._lock_fd = path, os.O_RDONLY, -1

    def path_of(self, number: int) -> Path:
        return self._segment_path(number)


def _storage(config: AgentConfig) -> Iterator[Check]:
    if config.state.directory:
        yield "state", partial(_require_folder, Path(config.state.directory))
    if config.nvme.directories:
        yield "nvme mounts", KnownMounts(config.nvme.directories, config.state.directory).require
        yield "nvme log", partial(_parity if config.nvme.parity else _segment_log, config)
        yield "stored blocks", partial(_stored_blocks, config)
    if config.hbm.capacity_bytes and config.hbm.memory == "cuda" and _emulated_nic(config):
        text = "the emulated NIC cannot access GPU memory; set device.verbs, or hbm.memory: host"
        yield "hbm", partial(_refuse, text)


def _parity(config: AgentConfig) -> Finding:
    shape = top_shape(config)
    log = log_config_of(config.nvme, shape.block_bytes, shape.nominal_bytes)
    isal()
    causes = {path: "is missing" for path in log.directories if not os.path.isdir(path)}
    found = {path: _UnlockedVolume(path) for path in log.directories if path not in causes}
    manifests, is_new = survey(found, causes)
    paths, lost = ([], {}) if is_new else place(log, manifests, causes)[:2]
    sound = [found[path] for at, path in enumerate(paths) if at not in lost]
    _require_segment_bytes(sound, log)
    if told := ", ".join(f"{paths[at]} {cause}" for at, cause in lost.items()):
        return Finding(WARNING, "parity", told, REMEDIES["parity_degraded"])
    count = len({path.stat().st_dev for path in log.directories})
    told = f"file systems: {count}, for {len(log.directories)} directories"
    remedy = "give each directory its own device, or one failure takes several"
    return judged(count == len(log.directories), WARNING, "parity", told, remedy)


def _segment_log(config: AgentConfig) -> None:
    shape = top_shape(config)
    log = log_config_of(config.nvme, shape.block_bytes, shape.nominal_bytes)
    if not all(map(os.path.isdir, log.directories)):
        return  # each has a finding of its own
    volumes = [*map(_UnlockedVolume, log.directories)]
    agree_on_log(volumes, b"")
    _require_segment_bytes(volumes, log)


def _stored_blocks(config: AgentConfig) -> Finding | None:
    try:
        shape = top_shape(config)
        log = log_config_of(config.nvme, shape.block_bytes, shape.nominal_bytes)
        if not log.parity:
            _segment_log(config)
    except (OSError, KvlaneError):
        return None  # it has a finding of its own
    return check_stored_blocks(config, log, [*map(_UnlockedVolume, log.directories)])


def _require_segment_bytes(volumes: Iterable[_UnlockedVolume], log: SegmentLogConfig) -> None:
    for volume in volumes:
        for number in volume.segments():
            with volume.path_of(number).open("rb") as file:
                pages = [
                    file.read(layout.PAGE_BYTES).ljust(layout.PAGE_BYTES, b"\0") for _ in range(2)
                ]
            if log.parity:
                pages = [layout.with_stripes(page, b"") for page in pages]
            try:
                made = layout.current_superblock(b"".join(pages))
            except layout.DamagedSegmentError:
                if log.parity:
                    continue  # the other directories have its superblocks
                raise
            try:
                if made is not None:
                    require_segment_bytes(made, log.striped() if log.parity else log)
            except StorageFormatError as error:
                raise ConfigError(f"{volume.name} {error}") from None


def _extras(config: AgentConfig) -> Iterator[Check]:
    on_gpu = config.hbm.capacity_bytes and config.hbm.memory == "cuda"
    for is_used, extra, modules in (
        (config.events.endpoint, "events", ("zmq", "msgspec")),
        (config.tracing.endpoint, "otel", ("opentelemetry.sdk", "opentelemetry.exporter.otlp")),
        (on_gpu, "cuda", ("cupy",)),
    ):
        if is_used and (missing := [name for name in modules if not _is_installed(name)]):
            yield extra, partial(_refuse, f"{missing[0]} is missing; pip install 'kvlane[{extra}]'")


def _is_installed(module: str) -> bool:
    try:
        return find_spec(module) is not None
    except ImportError:
        return False


def _refuse(text: str) -> None:
    raise ConfigError(text)


def _require_folder(path: Path) -> None:
    """Raise ``ConfigError`` unless the folder is writable, or can be made."""
    there = next(each for each in (path, *path.absolute().parents) if os.path.lexists(each))
    if not (there.is_dir() and os.access(there, os.W_OK | os.X_OK)):
        raise ConfigError(f"{there} is no writable folder; give it to the agent's user")


def _require_writable_file(path: Path) -> None:
    if not path.parent.is_dir():
        raise ConfigError(f"the folder of {path} is missing; create it for the agent's user")
    if path.is_dir() or not os.access(path if path.exists() else path.parent, os.W_OK):
        raise ConfigError(f"{path} is no writable file; give it to the agent's user")
