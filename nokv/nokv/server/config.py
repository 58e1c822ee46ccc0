"""A node's configuration, from `node.toml`, `NOKV_NODE_*` variables and flags; the last one wins.

All values are checked before anything starts. An error names the source and key of a wrong value
and the expected one. For an unknown key it suggests the most similar known one.
"""

from __future__ import annotations

import difflib
import os
import re
import typing
from collections.abc import Mapping
from pathlib import Path
from typing import Annotated, Any, Final, Literal

import msgspec

from nokv.errors import ConfigError, InvalidArgument
from nokv.settings.toml_file import read_toml
from nokv.types import units
from nokv.types.limits import SESSIONS_PER_TOKEN_MAX
from nokv.wire.address import is_loopback, parse_address

ENV_PREFIX: Final = "NOKV_NODE_"
_LINK_VARIABLE: Final = re.compile(
    r"[^=]*_(SERVICE_HOST=|SERVICE_PORT(_\w+)?=|PORT=(tcp|udp|sctp)://|PORT_\d+_(TCP|UDP|SCTP)\w*="
    r"|NAME=/|ENV_)"
)
"""Matches NAME=VALUE of what Kubernetes and Docker links set for a service such as `nokv-node`."""

MIB: Final = 1 << 20

Count = Annotated[int, msgspec.Meta(ge=1, le=1 << 20)]
Bytes = Annotated[int, msgspec.Meta(ge=0, le=1 << 50)]
Millis = Annotated[int, msgspec.Meta(ge=1, le=31_536_000_000)]
"""Milliseconds, up to a year."""


class _Section(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Base of the tables of `node.toml`."""


class Endpoint(_Section, frozen=True, kw_only=True):
    """The address of a port, and the one that other machines use."""

    listen: str
    """`host:port` to bind."""
    advertise: str = ""
    """`host:port` that others dial, if it differs from the address given to `nokv init`."""

    @property
    def address(self) -> str:
        """The address at which others reach the port, judging by these settings alone."""
        return self.advertise or self.listen


class RpcConfig(Endpoint, frozen=True, kw_only=True):
    """The port for clients, and its limits."""

    connections_max: Annotated[int, msgspec.Meta(ge=0, le=1 << 20)] = 0
    """Connections to each shard. 0: about half the limit of open files, at most 65,536."""
    requests_per_connection_max: Count = 2048
    """Unanswered requests of one connection; above it the node stops reading from it."""
    requests_max: Count = 16_384
    """Unanswered requests of all connections; above it requests fail with Overloaded."""
    request_bytes_max: Annotated[int, msgspec.Meta(ge=16 * MIB, le=1 << 40)] = 256 * MIB
    """Bytes of all unanswered requests; above it requests fail with Overloaded."""
    deadline_ms: Millis = 30_000
    """Deadline of a request that names none, and the longest that a request may name."""
    hello_ms: Millis = 15_000
    """The node closes a connection that has not sent its hello by then."""


class HttpConfig(_Section, frozen=True, kw_only=True):
    """The read-only port for probes and metrics."""

    listen: str = ""
    """`host:port` of probes and metrics, loopback only. Port 0: any free one. Empty: no HTTP."""
    public: bool = False
    """Serve `/healthz`, `/readyz` and `/metrics` on all addresses, at the same port."""
    connections_max: Count = 64
    """Open connections to the HTTP port."""
    ready_lag_ms: Millis = 3_000
    """A node is ready if it confirmed within this time that it is up to date."""


class TimingConfig(_Section, frozen=True, kw_only=True):
    """Periods of the replication group; the same on every node."""

    heartbeat_ms: Millis = 100
    """Time between two heartbeats of the leader."""
    election_min_ms: Millis = 600
    """Shortest silence of the leader after which a node starts an election."""
    election_max_ms: Millis = 1200
    """Longest such silence; each node draws its own between the two."""
    commit_interval_ms: Millis = 500
    """How often the state is committed to its store; a restart applies later entries again."""
    stop_ms: Millis = 5_000
    """How long a graceful stop waits for requests in flight."""


class LogConfig(_Section, frozen=True, kw_only=True):
    """The replicated log."""

    segment_bytes: Annotated[int, msgspec.Meta(ge=8 * MIB, le=1 << 40)] = 64 * MIB
    """Size of one file of the log, allocated at once."""
    keep_bytes: Annotated[int, msgspec.Meta(ge=0, le=1 << 50)] = 256 * MIB
    """Log kept behind the state, for nodes that were away."""


class ImagesConfig(_Section, frozen=True, kw_only=True):
    """State images, by which a node that lags too far catches up."""

    bytes_per_second: Annotated[int, msgspec.Meta(ge=64 << 10, le=1 << 40)] = 32 * MIB
    """Network rate of state images sent by this node, all receivers together."""
    log_bytes: Annotated[int, msgspec.Meta(ge=16 * MIB, le=1 << 50)] = 1024 * MIB
    """Log kept during the transfer of an image; beyond it the transfer starts again."""


class DiskConfig(_Section, frozen=True, kw_only=True):
    """Limits for free disk space."""

    reserve_bytes: Bytes = 512 * MIB
    """Free space below which commands that grow the state fail with NoSpace. Use at least twice
    `log.segment_bytes`."""


class DamageConfig(_Section, frozen=True, kw_only=True):
    """How a node finds damage to its state, and what follows."""

    scan_pause_ms: Annotated[int, msgspec.Meta(ge=0, le=31_536_000_000)] = 600_000
    """Shortest pause between two scans of the state. 0: no scans, not even at the start."""
    alerts_only: bool = False
    """Only report damage and differences: this node is not quarantined, and keeps no client or
    image waiting. For the case that the checks themselves are wrong."""


class LoggingConfig(_Section, frozen=True, kw_only=True):
    """Logs on standard error."""

    level: Literal["debug", "info", "warning", "error"] = "info"
    """`debug`, `info`, `warning` or `error`."""
    format: Literal["json", "logfmt"] = "json"
    """`json` or `logfmt`."""


class SessionsConfig(_Section, frozen=True, kw_only=True):
    """The leader's work for sessions and the change feed."""

    marks_interval_ms: Millis = 1_000
    """How often the progress of sessions (open reads, abandoned uploads) is logged."""
    events_keep_ms: Millis = 86_400_000
    """How long the change feed is kept, in cluster time."""
    events_keep_bytes: Annotated[int, msgspec.Meta(ge=MIB, le=1 << 50)] = 1024 * MIB
    """Size of the change feed; the oldest events are trimmed first."""
    reap_limit: Annotated[int, msgspec.Meta(ge=1, le=65_536)] = 512
    """Records that one step of background work may remove."""
    reap_busy_per_s: Annotated[int, msgspec.Meta(ge=100, le=1_000_000)] = 10_500
    """Removals a second by background work while clients send commands; unlimited otherwise."""
    start_history: bool = True
    """Whether a new volume keeps a history. After its first start, use `nokv volume history`."""


class WorkerConfig(_Section, frozen=True, kw_only=True):
    """Garbage collection and maintenance of the object store."""

    enabled: bool = True
    """Whether this node's worker collects while the node leads."""
    interval_ms: Millis = 1_000
    """Pause between two rounds of collection."""
    grace_ms: Millis = 900_000
    """Cluster time before a dropped or abandoned object may be deleted. Must exceed the longest
    single PUT of any client."""
    collect_busy_per_s: Annotated[int, msgspec.Meta(ge=100, le=1_000_000)] = 5_000
    """Bodies collected a second while clients send commands; unlimited otherwise."""
    rewrite_bytes_per_s: Annotated[int, msgspec.Meta(ge=0)] = 16 * 1024 * 1024
    """Bytes of mostly dead packs that each shard rewrites a second. With 0, only `nokv gc run`
    rewrites them."""
    sweep_interval_ms: Millis = 60_000
    """Pause between two searches for uploads of ended sessions."""
    stale_upload_ms: Millis = 86_400_000
    """Age at which the worker removes temporary files that interrupted uploads left in a local
    directory."""
    digest: bool = True
    """Whether the worker can compute a digest of the whole state, for `nokv fsck` and backups."""


class TlsConfig(_Section, frozen=True, kw_only=True):
    """Mutual TLS on the peer and the RPC port. Set all three or none; changes are reloaded."""

    ca: str = ""
    """PEM file of the authority; relative to the configuration file."""
    cert: str = ""
    """PEM file of this node's certificate, with any intermediate ones."""
    key: str = ""
    """PEM file of its key."""

    @property
    def enabled(self) -> bool:
        """Whether the node uses TLS and may therefore be reached from other machines."""
        return bool(self.ca)


class AuthConfig(_Section, frozen=True, kw_only=True):
    """Who may connect to the RPC port; the same on every node."""

    required: bool = False
    """Refuse clients that have neither a token nor a certificate, also on loopback. With TLS, the
    node refuses them in any case. Without TLS, peers then need a password that they derive from the
    admin secret, so set it on all nodes."""
    upload_bytes_max: Annotated[int, msgspec.Meta(ge=16 * MIB, le=1 << 62)] = 1 << 40
    """Bytes that one token may have stored through this node and not published. This also limits
    the size of its files."""
    clients_max: Annotated[int, msgspec.Meta(ge=1, le=16_384)] = SESSIONS_PER_TOKEN_MAX
    """Clients of a token that was created without `--clients`."""


class BackupConfig(_Section, frozen=True, kw_only=True):
    """Backups that the leader's worker creates on a schedule."""

    every_ms: Annotated[int, msgspec.Meta(ge=0, le=31_536_000_000)] = 0
    """Create one backup in each period of this length, at most one a minute; 0 creates none."""
    keep_ms: Millis = 2_592_000_000
    """Retention of scheduled backups, in cluster time."""
    to: str = "bucket"
    """`bucket`, or `file:` and a directory on the leader's machine."""


class MemberConfig(_Section, frozen=True, kw_only=True):
    """The addresses of a member, if they differ from those given to `nokv init`."""

    peer: str
    rpc: str


class NodeConfig(_Section, frozen=True, kw_only=True):
    """All of `node.toml`."""

    data_dir: str
    """The node's directory, created by `nokv init`; relative to the configuration file."""
    peer: Endpoint
    rpc: RpcConfig
    http: HttpConfig = HttpConfig()
    timing: TimingConfig = TimingConfig()
    log: LogConfig = LogConfig()
    disk: DiskConfig = DiskConfig()
    damage: DamageConfig = DamageConfig()
    images: ImagesConfig = ImagesConfig()
    logging: LoggingConfig = LoggingConfig()
    sessions: SessionsConfig = SessionsConfig()
    worker: WorkerConfig = WorkerConfig()
    backup: BackupConfig = BackupConfig()
    tls: TlsConfig = TlsConfig()
    auth: AuthConfig = AuthConfig()
    members: dict[str, MemberConfig] = {}
    """`[members.2]` with `peer` and `rpc`: the addresses at which this node reaches node 2.
    Default: the addresses given to `nokv init`."""


def load(
    path: Path,
    overrides: Mapping[str, str] | None = None,
    environ: Mapping[str, str] | None = None,
) -> NodeConfig:
    """Load a node's configuration. The returned `data_dir` is absolute.

    `overrides` are flags such as `{"rpc.listen": "127.0.0.1:7101"}`. `environ` defaults to the
    process's environment. Raises ConfigError.
    """
    hint = "name the file with --config, or write one: nokv config example > node.toml"
    table, sources = read_toml(path, hint), dict[str, str]()
    for key in _LEAVES:
        section, _, name = key.rpartition(".")
        target = table.get(section) if section else table
        if isinstance(target, dict) and isinstance(target.get(name), str):
            target[name] = _typed_value(key, target[name])
    environ = os.environ if environ is None else environ
    for name in setting_variables(environ):
        _set(table, sources, _key_of_env(name), environ[name], f"environment variable {name}")
    for key, text in (overrides or {}).items():
        if key not in _LEAVES:
            raise ConfigError(f"no setting {key!r} exists", hint=_nearest(key, _LEAVES))
        _set(table, sources, key, text, f"flag for {key}")
    _refuse_unknown(table, path)
    try:
        config = msgspec.convert(table, NodeConfig)
    except msgspec.ValidationError as error:
        raise _typed(error, sources, path) from None
    config = _with_absolute_paths(config, path.resolve().parent, str(path))
    _check_values(config, sources, path)
    return config


def setting_variables(environ: Mapping[str, str]) -> list[str]:
    """Return the names of the variables that are meant as settings, including misspelt ones."""
    return sorted(
        name
        for name, text in environ.items()
        if name.startswith(ENV_PREFIX) and not _LINK_VARIABLE.match(f"{name}={text}")
    )


def reserve_warning(config: NodeConfig) -> str:
    """Return a warning if the disk reserve is too small to protect the node, or an empty string.

    The log allocates whole segments. Half of the reserve is left for commands in progress. If no
    segment fits there, the disk can fill up before the node refuses commands, and a failed write
    ends the node.
    """
    enough_bytes = 2 * config.log.segment_bytes
    if config.disk.reserve_bytes >= enough_bytes:
        return ""
    return (
        f"disk.reserve_bytes = {config.disk.reserve_bytes} is too small to protect this node from a"
        f" full disk: set at least {enough_bytes}, twice log.segment_bytes"
    )


def warnings(config: NodeConfig) -> list[str]:
    """Return what is valid in the settings, but will not work as expected on this machine."""
    found = [reserve_warning(config)]
    if 0 < config.backup.every_ms < 60_000:
        found.append(f'backup.every_ms is {config.backup.every_ms} ms; for hours, write "24h"')
    if config.backup.keep_ms < 60_000:
        found.append(f'backup.keep_ms is {config.backup.keep_ms} ms; for days, write "30d"')
    to = config.backup.to
    if "://" in to and not to.startswith("file:"):
        found.append(f'backup.to: {to} cannot work: use "bucket", or "file:" and a directory')
    elif to != "bucket" and not Path(to.removeprefix("file:")).is_absolute():
        found.append(f"backup.to: {to} depends on where the node is started: write a full path")
    elif config.backup.every_ms and to != "bucket" and not Path(to.removeprefix("file:")).is_dir():
        found.append(f"backup.to: {to.removeprefix('file:')} is not a directory: create it")
    return [one for one in found if one]


def _with_absolute_paths(config: NodeConfig, folder: Path, where: str) -> NodeConfig:
    """Return the configuration with absolute paths."""
    tls, data_dir = config.tls, config.data_dir
    files = {name: getattr(tls, name) for name in ("ca", "cert", "key")}
    if not os.path.exists(folder / data_dir / "node.json"):  # noqa: PTH110 - it never raises
        # Earlier versions took `~` and an empty text literally, so keep the path of an existing
        # node.
        data_dir = full_path(data_dir, f"{where}: data_dir")
    backup = config.backup
    if backup.to.startswith(("file:~", "file:$")):
        to = full_path(backup.to.removeprefix("file:"), f"{where}: backup.to")
        backup = msgspec.structs.replace(backup, to=f"file:{to}")
    return msgspec.structs.replace(
        config,
        backup=backup,
        data_dir=str((folder / data_dir).absolute()),
        tls=TlsConfig(
            **{
                name: str((folder / full_path(file, f"{where}: tls.{name}")).absolute())
                for name, file in files.items()
                if file
            }
        ),
    )


def full_path(text: str, where: str) -> str:
    """Return a path with `~` and a variable at its start, such as `$HOME`, replaced.

    Raises:
        ConfigError: the path is empty, or begins with an unknown variable or user.
    """
    hint = "write the full path, such as /var/lib/nokv"
    if not text:
        raise ConfigError(f"{where} is empty", hint=hint)
    if text.startswith("$"):
        first, slash, rest = text.partition("/")
        value = os.path.expandvars(first)
        if not value or value == first:
            raise ConfigError(f"{where}: the variable {first} is not set", hint=hint)
        text = value + slash + rest
    try:
        return str(Path(text).expanduser())
    except RuntimeError as error:
        raise ConfigError(f"{where}: {text!r}: {error}", hint=hint) from None


def _leaves() -> dict[str, Any]:
    """Return the type of each setting with a fixed name, by `section.key`."""
    found: dict[str, Any] = {}
    for field in msgspec.structs.fields(NodeConfig):
        if isinstance(field.type, type) and issubclass(field.type, _Section):
            for inner in msgspec.structs.fields(field.type):
                found[f"{field.name}.{inner.name}"] = inner.type
        elif field.name != "members":
            found[field.name] = field.type
    return found


_LEAVES: Final = _leaves()
_BY_ENV: Final = {ENV_PREFIX + key.upper().replace(".", "_"): key for key in _LEAVES}
assert len(_BY_ENV) == len(_LEAVES), "two settings share an environment variable"


def _key_of_env(name: str) -> str:
    key = _BY_ENV.get(name)
    if key is None:
        raise ConfigError(f"environment variable {name} sets nothing", hint=_nearest(name, _BY_ENV))
    return key


def _nearest(name: str, known: Mapping[str, Any]) -> str:
    close = difflib.get_close_matches(name, known, n=1, cutoff=0.5)
    return f"did you mean {close[0]}?" if close else f"known: {', '.join(sorted(known))}"


def _set(table: dict[str, Any], sources: dict[str, str], key: str, text: str, source: str) -> None:
    """Store a value from outside the file under `key`, converted to the setting's type."""
    section, _, name = key.rpartition(".")
    target = table.setdefault(section, {}) if section else table
    sources[key] = source
    if not isinstance(target, dict):
        return  # the conversion of the whole table reports this error
    text = text.strip()
    if re.fullmatch(r"\"[^\"]*\"|'[^']*'", text):  # some programs keep the quotes of a variable
        text = text[1:-1]
    if re.fullmatch(r"\d+(_\d+)+", text):
        text = text.replace("_", "")
    try:
        target[name] = msgspec.convert(_typed_value(key, text), _LEAVES[key], strict=False)
    except msgspec.ValidationError as error:
        raise _wrong(source, key, str(error)) from None


def _typed_value(key: str, text: str) -> str | int:
    """Return the number for a duration or size with its unit, and fixed words in lower case."""
    if typing.get_origin(_LEAVES[key]) is Literal:
        return {"warn": "warning"}.get(text.lower(), text.lower())
    if key.endswith("_ms") and (length_ns := units.duration_ns(text)) is not None:
        return length_ns // 1_000_000
    if "bytes" in key and not text.isdecimal() and (size := units.size_bytes(text)) is not None:
        return size
    return text


def _refuse_unknown(table: Mapping[str, Any], path: Path) -> None:
    top = {field.name: field.type for field in msgspec.structs.fields(NodeConfig)}
    for name, value in table.items():
        if name not in top:
            message = f"{path}: {name}: no such setting"
            raise ConfigError(message, hint=_nearest(name, top | _LEAVES))
        kind = top[name]
        if not isinstance(value, dict):
            continue
        tables: list[tuple[str, Any, type[_Section]]]
        if name == "members":
            tables = [(f"members.{node}", inner, MemberConfig) for node, inner in value.items()]
        elif isinstance(kind, type) and issubclass(kind, _Section):
            tables = [(name, value, kind)]
        else:
            continue
        for where, inner, section in tables:
            known = {field.name for field in msgspec.structs.fields(section)}
            for key in inner if isinstance(inner, dict) else ():
                if key not in known:
                    message = f"{path}: {where}.{key}: no such setting"
                    raise ConfigError(message, hint=_nearest(key, dict.fromkeys(known)))


_AT: Final = re.compile(r"^(?P<what>.*?) - at `\$\.?(?P<key>.*)`$", re.DOTALL)


def _typed(error: msgspec.ValidationError, sources: Mapping[str, str], path: Path) -> ConfigError:
    match = _AT.match(str(error))
    what, key = (match["what"], match["key"]) if match else (str(error), "")
    missing = re.match(r"Object missing required field `(.*)`", what)
    if missing:
        key = f"{key}.{missing[1]}" if key else missing[1]
        return ConfigError(f"{path}: {key}: missing", hint=f'write {key} = "..."')
    return _wrong(sources.get(key, str(path)), key, what)


def _wrong(source: str, key: str, what: str) -> ConfigError:
    return ConfigError(f"{source}: {key}: {what.replace('`', '')}", hint=_expected(key))


def _expected(key: str) -> str:
    kind = _LEAVES.get(key)
    if kind is None:
        return ""
    if typing.get_origin(kind) is Literal:
        return "one of " + ", ".join(typing.get_args(kind))
    if typing.get_origin(kind) is Annotated:
        meta = typing.get_args(kind)[1]
        unit = ' or "30s"' if key.endswith("_ms") else ' or "1GiB"' if "bytes" in key else ""
        return f"an integer of {meta.ge} to {meta.le}{unit}"
    return {str: "a string", bool: "true or false"}.get(kind, "")


def _check_values(config: NodeConfig, sources: Mapping[str, str], path: Path) -> None:
    """Check addresses, loopback and limits that depend on each other."""
    addresses = {
        "peer.listen": config.peer.listen,
        "peer.advertise": config.peer.advertise,
        "rpc.listen": config.rpc.listen,
        "rpc.advertise": config.rpc.advertise,
        "http.listen": config.http.listen,
    }
    for node, member in config.members.items():
        if not (node.isascii() and node.isdigit() and 1 <= int(node) <= 65_535):
            message = f"{path}: members.{node}: not the number of a node"
            raise ConfigError(message, hint="write [members.1], [members.2], ...")
        addresses[f"members.{node}.peer"] = member.peer
        addresses[f"members.{node}.rpc"] = member.rpc
    for key, text in addresses.items():
        if text or key in {"peer.listen", "rpc.listen"}:
            where = f"{sources.get(key, str(path))}: {key}"
            check_address(text, where, tls=config.tls.enabled or key == "http.listen")
    # The HTTP port is never encrypted, so it is limited to loopback.
    if config.http.listen and not is_loopback(parse_address(config.http.listen)[0]):
        where = f"{sources.get('http.listen', str(path))}: http.listen"
        message = f"{where}: {config.http.listen} is not a loopback address"
        hint = "use 127.0.0.1; http.public = true then opens /healthz, /readyz and /metrics to all"
        raise ConfigError(message, hint=hint)
    tls_files = (config.tls.ca, config.tls.cert, config.tls.key)
    if any(tls_files) and not all(tls_files):
        message = f"{path}: tls: ca, cert and key belong together, but one is missing"
        raise ConfigError(message, hint="see nokv certs")
    _check_listens(config, sources, path)
    timing = config.timing
    if not timing.heartbeat_ms * 3 < timing.election_min_ms < timing.election_max_ms:
        message = f"{path}: timing: 3 * heartbeat_ms < election_min_ms < election_max_ms must hold"
        raise ConfigError(message)


def _check_listens(config: NodeConfig, sources: Mapping[str, str], path: Path) -> None:
    """Refuse the same port for two servers. Port 0 means any free port."""
    taken: dict[int, str] = {}
    for key, text in (
        ("peer.listen", config.peer.listen),
        ("rpc.listen", config.rpc.listen),
        ("http.listen", config.http.listen),
    ):
        port = parse_address(text)[1] if text else 0
        if port and port in taken:
            message = f"{sources.get(key, str(path))}: {key}: port {port} is {taken[port]}'s"
            raise ConfigError(message, hint="use different ports for peer, rpc and http")
        taken[port] = key


def check_address(address: str, where: str, *, tls: bool) -> None:
    """Raise ConfigError for an invalid address, and for one outside loopback if there is no TLS."""
    try:
        host, _ = parse_address(address)
    except InvalidArgument as error:
        raise ConfigError(f"{where}: {error.message}", hint=error.hint) from None
    if not tls and not is_loopback(host):
        raise ConfigError(
            f"{where}: {address} is not a loopback address",
            hint="without TLS only loopback is allowed: set [tls] (nokv certs), or use 127.0.0.1",
        )
