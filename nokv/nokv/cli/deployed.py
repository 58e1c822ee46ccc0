"""Finds a deployed machine's node, and keeps its certificate away from local clusters."""

from __future__ import annotations

import argparse
import os
from contextlib import suppress
from pathlib import Path
from typing import Final

from nokv.errors import ConfigError, NokvError
from nokv.settings import default_cluster
from nokv.settings.variables import AZURE_VARIABLES, KEY_VARIABLES, KEYS_ENV, read_variables

NODE_CONFIG: Final = Path("/etc/nokv/node.toml")


def is_unnamed(options: argparse.Namespace) -> bool:
    """Return whether a command has no cluster or token from its options, variables or `nokv up`."""
    return not (_has_token() or _has_cluster(options))


def _has_token() -> bool:
    return bool(os.environ.keys() & {"NOKV_TOKEN", "NOKV_TOKEN_FILE"})


def _has_cluster(options: argparse.Namespace) -> bool:
    named = options.cluster or getattr(options, "config", None) or os.environ.get("NOKV_CLUSTER")
    return bool(named or default_cluster.find())


def own_node(options: argparse.Namespace) -> Path | None:
    """Return the settings of this machine's node, if a command has no other cluster and may use it.

    Services and `nokv run` never do, because they would pass the node's rights on to their users.
    Nor does a command with any token but the node's valid admin secret.
    """
    if "is_service" in options or "sandbox" in options:
        return None
    if not os.access(NODE_CONFIG, os.R_OK) or _has_cluster(options):
        return None
    from nokv.server.config import load
    from nokv.server.keyring import read_keyring
    from nokv.types.tokens import hash_secret
    from nokv.wire.secret import token_from_environment

    if _has_token():
        with suppress(NokvError):
            keyring = read_keyring(load(NODE_CONFIG).data_dir)
            if keyring.is_valid(hash_secret(token_from_environment())):
                return NODE_CONFIG
        return None
    with suppress(ConfigError):  # the command reports it
        if not os.access(load(NODE_CONFIG).data_dir, os.R_OK):
            return None
    return NODE_CONFIG


def use_mounts_certificate(options: argparse.Namespace, named: str) -> str:
    """Let a command connect like this machine's mounts, if it may read their variables.

    That needs a command without a credential of its own, for their cluster or for none. Services
    and `nokv run` never do it, as in `own_node`. Return that cluster, or else `named`.
    """
    has_credential = _has_token() or any(name.startswith("NOKV_TLS_") for name in os.environ)
    if has_credential or "is_service" in options or "sandbox" in options:
        return named
    try:
        found = read_variables(NODE_CONFIG.with_name("environment"))
    except OSError:
        return named
    cluster = found.get("NOKV_CLUSTER", "")
    if not cluster or (named and set(named.split(",")).isdisjoint(cluster.split(","))):
        return named
    os.environ.update({name: found[name] for name in found if name.startswith("NOKV_TLS_")})
    use_bucket_keys(NODE_CONFIG)
    return named or cluster


def is_compute_node() -> bool:
    """Return whether this machine is set up for mounts, and has no node."""
    return NODE_CONFIG.with_name("environment").exists() and not NODE_CONFIG.exists()


def ignore_certificate(path: Path | None) -> list[str]:
    """Unset the variables of TLS, unless the local cluster in a folder uses it. Return them."""
    from nokv.server.config import load
    from nokv.wire.tls import CA_ENV, CERT_ENV, KEY_ENV

    for settings in path.glob("node-*/node.toml") if path else ():
        with suppress(ConfigError):  # the node reports it
            if load(settings, environ={}).tls.enabled:
                return []
    return [name for name in (CA_ENV, CERT_ENV, KEY_ENV) if os.environ.pop(name, "")]


def use_bucket_keys(settings: Path) -> None:
    """Use the bucket keys of the service for this machine's node, unless the shell has keys."""
    own = {*KEY_VARIABLES, *AZURE_VARIABLES, KEYS_ENV, "AWS_PROFILE"}
    if settings.absolute() == NODE_CONFIG and not os.environ.keys() & own:
        with suppress(OSError):
            for name, value in read_variables(NODE_CONFIG.with_name("environment")).items():
                if name.startswith(("AWS_", "AZURE_")):
                    os.environ.setdefault(name, value)
