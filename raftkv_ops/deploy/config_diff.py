"""Describes how a node's files change, and rejects changes that a rolling restart cannot apply."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from cryptography import x509
from cryptography.exceptions import InvalidSignature

from raftkv_core.errors import ConfigError
from raftkv_ops.init.cluster_directory import CONFIGURATION, Files
from raftkv_ops.init.toml_editing import describe, differing, parse, reordered_tables

__all__ = ["check_peers", "check_rolling", "describe_changes"]

_FIXED: Final = {
    ("consensus", "use"): "all nodes must stop for that: follow 'Change the engine' in docs/run/clustering.md, with "
    "`raftkv seal` and `raftkv migrate` on the hosts, and deploy afterwards",
    ("storage", "use"): "its data is in the other engine: keep the old value in the node's own file, and replace one "
    "node at a time with `raftkv init FOLDER --add HOST`",
    ("node", "data_dir"): "its data would stay behind: replace the node with `raftkv init FOLDER --add HOST`",
    ("cluster", "name"): "members with different names refuse each other: edit it on all hosts, and restart them",
    ("cluster", "id"): "that would be another cluster: use `raftkv init --restore` with a new folder",
}


def describe_changes(old: Files, new: Files) -> Iterator[str]:
    """Yield each option that changes, and the name of each other file that does."""
    before, after = (parse(files.get(CONFIGURATION, b""), CONFIGURATION) for files in (old, new))
    yield from (describe(*each) for each in differing(before, after).items())
    yield from (f"the order of {'.'.join(table)}" for table in reordered_tables(before, after))
    yield from (name for name, content in new.items() if name != CONFIGURATION and old.get(name) != content)


def check_rolling(node_id: str, old: Files, new: Files) -> None:
    """Raise ConfigError with instructions if a node that has data cannot simply restart with the `new` files."""
    before, after = ({("storage", "use"): "lmdb"} | parse(files[CONFIGURATION], node_id) for files in (old, new))
    for key, value in differing(before, after).items():
        if key in _FIXED:
            raise ConfigError(
                f"nothing was changed. {node_id} cannot switch to {describe(key, value)}, as {_FIXED[key]}"
            )


def check_peers(node_id: str, new: Files, peer: Files) -> None:
    """Raise ConfigError, with the steps to take, if the node's `new` files would cut it off from a peer.

    `peer` are the configuration, secrets and certificates that another running member has.
    """
    ours = _PeerCredentials(new)
    theirs = _PeerCredentials(peer)
    has_one_sided_tls = bool(ours.chain) != bool(theirs.chain)
    side_with_tls = ours if ours.chain else theirs

    if ours.secrets.isdisjoint(theirs.secrets):
        problem = (
            "another secret. Put the new secret into a second file, and deploy twice: with cluster.secret_file for "
            "the new file and cluster.previous_secret_file for the old one, and then without the latter"
        )
    elif has_one_sided_tls and not side_with_tls.accepts_clear_text:
        problem = (
            "TLS between members on one side only. First deploy TLS with the engine's tls_accept_clear_text = true"
        )
    elif not (ours.trusts(theirs) and theirs.trusts(ours)):
        problem = "another CA. First append the new root to ca.pem, run `raftkv init --renew`, and deploy that"
    else:
        return

    raise ConfigError(f"nothing was changed. The other members would refuse {node_id}, as it would use {problem}")


class _PeerCredentials:
    """A node's peer authentication settings: cluster secrets and TLS files.

    Files outside the node's folder are represented by their paths.
    """

    def __init__(self, files: Files) -> None:
        options = parse(files[CONFIGURATION], CONFIGURATION)
        engine = ("consensus", str(options.get(("consensus", "use"))))

        def read(*key: str) -> bytes:
            """Return the content of the file that an option names, or its path if it is not among `files`."""
            name = str(options.get(key, "")).removeprefix("./")
            return files.get(name, name.encode()).strip()

        self.secrets = {read("cluster", "secret_file"), *filter(None, [read("cluster", "previous_secret_file")])}
        self.chain = read(*engine, "tls_certificate_file")
        self.roots = read(*engine, "tls_authority_file")
        self.accepts_clear_text = options.get((*engine, "tls_accept_clear_text"), False)

    def trusts(self, other: _PeerCredentials) -> bool:
        """Return whether one of this node's root CAs has issued a certificate in the other node's chain."""
        try:
            chain, roots = map(x509.load_pem_x509_certificates, (other.chain, self.roots))
        except ValueError:
            # There is no TLS, or a file is invalid, which the check on the host reports.
            return True
        for certificate in chain:
            for root in roots:
                with suppress(ValueError, TypeError, InvalidSignature):
                    certificate.verify_directly_issued_by(root)
                    return True
        return False
