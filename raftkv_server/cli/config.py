"""`raftkv config new|secret|check|show|schema`."""

from __future__ import annotations

import json
import os
import sys
from contextlib import suppress
from pathlib import Path
from typing import Annotated, Any

import typer

from raftkv_core._util.files import saving
from raftkv_core.config import load_config
from raftkv_core.config.cluster_secret import make_secret
from raftkv_core.config.json_schema import config_schema
from raftkv_core.config.loading import choose_plugins
from raftkv_core.errors import ConfigError
from raftkv_core.registry import Registry
from raftkv_server.cli.config_rendering import (
    SECRET_FILE,
    as_tables,
    consensus_engines,
    fresh_cluster_id,
    render,
    show,
)
from raftkv_server.cli.lazy import installed_plugins, names_of
from raftkv_server.process.preflight import check_start
from raftkv_server.tls.monitor import TlsMonitor

__all__ = ["app"]

app = typer.Typer(add_completion=False, help="Write, check and show configuration files.")

_TITLE = """\
raftkv: configuration of node {node}, written by `raftkv config new`.
Every key is listed; those that are commented out show their default. An environment variable
RAFTKV_<SECTION>__<KEY> overrides this file: RAFTKV_LOG__SYNC, RAFTKV_STORAGE__LMDB__MAP_SIZE.
Check it with `raftkv config check`, start the node with `raftkv serve`."""


@app.command()
def new(
    path: Annotated[Path, typer.Argument(metavar="FILE", help="Where to write; - is standard output.")] = Path(
        "raftkv.toml"
    ),
    node_id: Annotated[str, typer.Option("--node-id", help="The node's id, unique in its cluster.")] = "node1",
    storage: Annotated[
        str,
        typer.Option(
            help="Storage engine. Default: lmdb if it is installed, else memory.", autocompletion=names_of("storage")
        ),
    ] = "",
    consensus: Annotated[str, typer.Option(help="Consensus engine.", autocompletion=names_of("consensus"))] = "solo",
    force: Annotated[bool, typer.Option("--force", help="Overwrite an existing file.")] = False,
) -> None:
    """Write a commented configuration file for the first node of a new cluster."""
    values: dict[str, Any] = {
        "cluster.name": "raftkv",
        "cluster.id": fresh_cluster_id(),
        "node.id": node_id,
        "node.data_dir": "data",
        "node.bootstrap": True,
        "consensus.use": consensus,
    }
    if storage:
        values["storage.use"] = storage

    registry = installed_plugins()
    to_stdout = str(path) == "-"
    # The members of a replicated cluster authenticate each other with a secret, which is saved beside the file.
    needs_secret = not to_stdout and consensus in consensus_engines(registry, "replicated")
    if needs_secret:
        values["cluster.secret_file"] = SECRET_FILE

    text = render(registry, values, title=_TITLE.format(node=node_id))
    if to_stdout:
        typer.echo(text, nl=False)
        return

    try:
        _save(path, text.encode(), replace=force)
    except FileExistsError:
        raise ConfigError(f"{path} exists; pass --force to overwrite it, with a new cluster id") from None

    if needs_secret:
        secret_path = path.parent / SECRET_FILE
        was_created = make_secret(secret_path)
        if was_created:
            typer.echo(f"wrote {secret_path}; copy it to every node of the cluster")
    typer.echo(f"wrote {path}; start the node with: raftkv serve {path}")


def _save(path: Path, content: bytes, *, replace: bool) -> None:
    """Write a configuration file atomically.

    A file that is replaced keeps its mode, its owner and the links to it.
    """
    if replace and path.exists() and not path.is_file():
        # A device such as /dev/stdout must be written in place, not replaced.
        path.write_bytes(content)
        return
    with saving(path.resolve() if replace else path, replace=replace, mode=0o666) as file:
        with suppress(FileNotFoundError, PermissionError):
            old = path.stat()
            if hasattr(os, "fchown"):
                os.fchmod(file.fileno(), old.st_mode & 0o777)
                os.fchown(file.fileno(), old.st_uid, old.st_gid)
        file.write(content)


@app.command()
def secret(
    path: Annotated[Path, typer.Argument(metavar="FILE", help="Where to write.")] = Path(SECRET_FILE),
) -> None:
    """Create the secret of a cluster. Run this once, then copy the file to every node.

    Only the file's owner can read it. An existing file is not changed.
    """
    if make_secret(path):
        typer.echo(f"wrote {path}; copy it to every node, and set cluster.secret_file to its path")
    else:
        typer.echo(f"{path} exists and was not changed")


@app.command()
def check(
    path: Annotated[Path, typer.Argument(metavar="FILE", help="The configuration file.")],
) -> None:
    """Check a configuration file as `raftkv serve` would, together with the environment variables.

    This loads the selected plugins, HTTP routes and gunicorn's file, so it finds missing libraries. It also finds
    unusable token, secret and certificate files, and expired certificates. It starts, writes and builds nothing.
    """
    registry = Registry.discover()
    resolution = load_config(path, registry=registry)
    config = resolution.config
    plugin_warnings = check_start(config, registry)
    tls = TlsMonitor(config, registry)
    expired = tls.expired()
    if expired:
        raise ConfigError(". ".join(expired))

    for warning in (*resolution.warnings, *plugin_warnings, *(finding.summary for finding in tls.findings())):
        typer.echo(f"warning: {warning}", err=True)
    transports = ", ".join(transport.name for transport in config.transports) or "none"
    typer.echo(
        f"{path}: ok (storage {config.storage.name}, consensus {config.consensus.name}, transport {transports})"
    )


@app.command("show")
def show_command(
    path: Annotated[
        Path | None, typer.Argument(metavar="FILE", help="The configuration file; without one, the defaults.")
    ] = None,
    origin: Annotated[bool, typer.Option("--origin", help="Show where each value comes from.")] = False,
    as_json: Annotated[bool, typer.Option("--json", help="JSON, for programs.")] = False,
) -> None:
    """Show the configuration that `raftkv serve` would use, from file, environment and defaults.

    Secrets are masked. --json with --origin prints an object with `config` and `origins`.
    """
    resolution = load_config(path, registry=Registry.discover())
    for warning in resolution.warnings:
        typer.echo(f"warning: {warning}", err=True)
    if as_json:
        tables = as_tables(resolution.config)
        plain = {"config": tables, "origins": resolution.origins} if origin else tables
        typer.echo(json.dumps(plain, indent=2))
    else:
        sys.stdout.write(show(resolution, origins=origin))


@app.command()
def schema(
    path: Annotated[
        Path | None, typer.Argument(metavar="FILE", help="A configuration file whose one-file plugins to include.")
    ] = None,
) -> None:
    """Print a JSON Schema of the configuration file, with the options of all installed plugins, for editors."""
    registry = Registry.discover()
    choose_plugins(path, os.environ, registry)
    typer.echo(json.dumps(config_schema(registry), indent=2))
