"""The command-line interface of `raftkv etcd convert` and `raftkv etcd move`."""

# ruff: noqa: PLC0415 - gRPC and protobuf would slow down the help

from __future__ import annotations

import os
import sys
from contextlib import closing
from pathlib import Path
from typing import Annotated

import typer

from raftkv_client.cli.plugins import duration_option
from raftkv_core.config import read_tokens
from raftkv_core.errors import ConfigError
from raftkv_transport_etcd.migration.bolt import find_database

__all__ = ["app"]

app = typer.Typer(name="etcd", help="Move from a running etcd, or convert its snapshot.", add_completion=False)

Accept = Annotated[bool, typer.Option("--accept", help="Continue despite the differences that the check lists.")]
Certificates = Annotated[
    bool,
    typer.Option("--certificates", help="etcd takes a client certificate's common name for the user; do so too."),
]


@app.command("convert")
def convert_command(
    snapshot: Annotated[
        Path, typer.Argument(help="From `etcdctl snapshot save`, or a stopped member's data directory.")
    ],
    file: Annotated[Path, typer.Argument(help="Where to write the backup.")],
    *,
    accept: Accept = False,
    certificates: Certificates = False,
    force: Annotated[bool, typer.Option("--force", help="Replace FILE if it exists.")] = False,
) -> None:
    """Convert a snapshot of etcd into a backup for `raftkv restore`, with its keys, leases and users."""
    from raftkv_server.backups import refuse_special_file
    from raftkv_transport_etcd.migration.convert import convert

    refuse_special_file(file)
    snapshot = find_database(snapshot)
    if file.exists() and (not force or file.samefile(snapshot)):
        hint = "" if force else ", or pass --force"
        raise ConfigError(f"{file} exists; choose another file{hint}")
    if not file.parent.is_dir():
        raise ConfigError(f"the folder {file.parent} does not exist")
    convert(snapshot, file, remedy="Pass --accept to continue anyway", accept=accept, with_subjects=certificates)
    typer.echo(f"wrote {file}; after a restore, new revisions begin far above etcd's")


@app.command("move")
def move_command(
    *,
    endpoints: Annotated[
        str, typer.Option("--from", envvar="ETCDCTL_ENDPOINTS", help="etcd's members, with commas; not their proxy.")
    ],
    to: Annotated[str, typer.Option(help="etcd's port of the RaftKV nodes, with commas.")],
    user: Annotated[
        str | None,
        typer.Option(
            envvar="ETCDCTL_USER", help="A user of etcd with the role root. Its password: ETCDCTL_PASSWORD."
        ),
    ] = None,
    cacert: Annotated[Path | None, typer.Option(envvar="ETCDCTL_CACERT", help="etcd's CA certificate.")] = None,
    cert: Annotated[Path | None, typer.Option(envvar="ETCDCTL_CERT", help="A client certificate for etcd.")] = None,
    key: Annotated[Path | None, typer.Option(envvar="ETCDCTL_KEY", help="Its key.")] = None,
    token_file: Annotated[
        Path | None, typer.Option(envvar="RAFTKV_TOKEN_FILE", help="File with an admin's token for RaftKV.")
    ] = None,
    ca_file: Annotated[Path | None, typer.Option(envvar="RAFTKV_CA_FILE", help="RaftKV's CA certificate.")] = None,
    check: Annotated[
        bool,
        typer.Option("--check", help="Only list what cannot be moved. After the cutover, list late writes to etcd."),
    ] = False,
    accept: Accept = False,
    certificates: Certificates = False,
    history: Annotated[
        int, typer.Option(min=0, help="How many earlier revisions come along. Idle watches resume from them.")
    ] = 10_000,
    cut: Annotated[
        str | None, typer.Option(metavar="COMMAND", help="Cuts etcd's clients off; it runs once both stores agree.")
    ] = None,
    switch: Annotated[
        str | None,
        typer.Option(metavar="COMMAND", help="Sends the clients to RaftKV; it runs once that takes writes."),
    ] = None,
    quiet: Annotated[
        float,
        duration_option(
            "--quiet",
            "Time after the cut in which no client may write to etcd. They all wait as long.",
            minimum_s=0.3,
        ),
    ] = 0.3,
    linger: Annotated[
        float,
        duration_option(
            "--linger",
            "How long to wait after the cutover, before checking that no client still uses etcd.",
            minimum_s=0,
        ),
    ] = 10,
    ignore_streams: Annotated[
        bool,
        typer.Option("--ignore-streams", help="Cut over although etcd still counts open watches or keep-alives."),
    ] = False,
) -> None:
    """Copy a running etcd into an empty RaftKV, follow it, and cut over. etcd is never changed.

    Keys keep their revisions, leases their ids, and users their passwords. Until the cutover, clients can read from
    RaftKV but not write. The command can be interrupted and repeated. If RaftKV asks for a client certificate, set
    RAFTKV_CERT_FILE to a file with a certificate and its key.
    """
    # Otherwise gRPC would log a refused certificate as "Corruption detected".
    os.environ.setdefault("GRPC_VERBOSITY", "NONE")
    from raftkv_transport_etcd.migration.credentials import Credentials
    from raftkv_transport_etcd.migration.etcd_client import Server
    from raftkv_transport_etcd.migration.move import Move

    raftkv_cert = os.environ.get("RAFTKV_CERT_FILE")
    token = read_tokens(token_file)[0].decode() if token_file else ""
    if user and _is_raftkv_login(user, token):
        # Sending RaftKV's tokens to etcd would put them into etcd's log.
        user = None
    if key and not cert:
        raise ConfigError("--key needs its certificate; pass --cert too")

    etcd_credentials = Credentials(cacert, cert, key, _login(user))
    raftkv_credentials = Credentials(ca_file, Path(raftkv_cert) if raftkv_cert else None, token=token)
    with (
        closing(Server("etcd", endpoints, etcd_credentials)) as etcd,
        closing(Server("RaftKV", to, raftkv_credentials)) as raftkv,
    ):
        Move(etcd, raftkv, check, accept, certificates, history, cut, switch, quiet, linger, ignore_streams).run()


def _is_raftkv_login(user: str, token: str) -> bool:
    """Return whether `user` is the ETCDCTL_USER that `admin.env` sets for RaftKV: `admin:` and the token file."""
    return user.startswith("admin:") and token in user.removeprefix("admin:").split()


def _login(user: str | None) -> tuple[str, str] | None:
    """Return the etcd user and password, or None without a user.

    As for etcdctl, the password comes from ETCDCTL_PASSWORD, from the form `user:password`, or from a prompt.
    """
    if not user:
        return None
    password = os.environ.get("ETCDCTL_PASSWORD")
    if password:
        return user, password
    name, colon, password = user.partition(":")
    if colon:
        return name, password
    if not sys.stdin.isatty():
        raise ConfigError(f"the user {name} needs a password; set ETCDCTL_PASSWORD")
    return name, typer.prompt(f"Password of {name} in etcd", hide_input=True, err=True)
