"""Loads a cluster's certificate authority, and checks that the members will trust it."""

from __future__ import annotations

import sys
from pathlib import Path

import typer

from raftkv_core.errors import ConfigError
from raftkv_ops.init.action_helpers import warn
from raftkv_ops.init.certificates import Authority
from raftkv_ops.init.cluster_directory import ROOT, ROOT_KEY, Choices, Cluster

__all__ = ["check_authority", "load_authority", "trusted_authority", "trusted_roots"]


def load_authority(folder: Path, choices: Choices, ca: Path | None, ca_key: Path | None) -> Authority:
    """Load the CA from `ca` and `ca_key` if given, otherwise from the location used by the first `raftkv init`."""
    if ca:
        chain_file = ca
        key_file = ca
    elif choices.ca_file:
        chain_file = Path(choices.ca_file)
        key_file = Path(choices.ca_key_file or choices.ca_file)
    else:
        chain_file = folder / ROOT
        key_file = folder / ROOT_KEY
    return Authority.load(chain_file, ca_key or key_file, _ask_passphrase)


def trusted_authority(cluster: Cluster, ca: Path | None, ca_key: Path | None) -> Authority:
    """Return the CA of an existing cluster, and let new nodes trust its newest root."""
    authority = load_authority(cluster.folder, cluster.choices, ca, ca_key)
    cluster.shared[ROOT] = trusted_roots(cluster, authority)
    return authority


def trusted_roots(cluster: Cluster, authority: Authority) -> bytes:
    """Return the root certificates for the nodes to trust. Raises ConfigError if the members do not know the CA."""
    try:
        roots = authority.updated_in(cluster.shared[ROOT])
    except ValueError:
        raise ConfigError(f"{cluster.folder / ROOT} is not in PEM format; copy it back from a node") from None

    if roots is None:
        raise ConfigError(
            "the members would refuse this CA's certificates, as its root certificate is not in "
            f"{cluster.folder / ROOT}. To change the CA, first append the new root to that file and to its copy on "
            "every node"
        )

    return roots


def check_authority(cluster: Cluster, authority: Authority) -> None:
    if not authority.is_known_to_go:
        fault = "Go programs cannot use the keys of this CA; they need RSA, Ed25519, P-256, P-384 or P-521"
        if cluster.choices.consensus == "sidecar":
            raise ConfigError(f"{fault}. The sidecar is a Go program: choose another CA")
        warn(f"{fault}. So etcdctl and Kubernetes will not connect")


def _ask_passphrase() -> bytes:
    if not sys.stdin.isatty():
        raise ConfigError("the CA's key is encrypted; run this on a terminal, to type its passphrase")
    return str(typer.prompt("Passphrase of the authority's key", hide_input=True, err=True)).encode()
