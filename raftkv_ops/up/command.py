"""`raftkv up`: run a cluster on this machine, to try things out.

One process supervises all nodes (`raftkv_server.process.supervisor`) and shows their state. If one of several nodes
dies, it is restarted after a pause, as a service manager would do, so that its recovery can be watched.
"""

from __future__ import annotations

import os
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from signal import SIG_IGN, SIGINT, signal
from tempfile import TemporaryDirectory
from typing import Annotated, Final

import typer

from raftkv_core import __version__
from raftkv_core.config.checks import check_machine
from raftkv_core.errors import ConfigError, DataDirectoryError
from raftkv_core.registry import Registry
from raftkv_core.system import IS_LINUX
from raftkv_ops.backup_source import At, BackupSource, CredentialsFile, Epoch, KeyFile
from raftkv_ops.up import ports
from raftkv_ops.up.layout import (
    HTTP_PORT,
    ClusterOptions,
    Node,
    check_conflict,
    lay_out,
    wipe,
)
from raftkv_ops.up.member import LocalMember
from raftkv_ops.up.single_process import one_node, serve
from raftkv_ops.up.view import Plain, Row, Table, open_view
from raftkv_ops.up.workers import with_one_worker
from raftkv_ops.up.write_rate_and_digests import compare
from raftkv_server._util.scratch_folders import scratch_folder
from raftkv_server.cli.config_rendering import consensus_engines
from raftkv_server.cli.errors import report
from raftkv_server.cli.lazy import installed_plugins, names_of
from raftkv_server.process.address_wait import bound
from raftkv_server.process.datadir import DirectoryLock, Layout
from raftkv_server.process.forks import is_fork_unsafe, preload
from raftkv_server.process.nonblocking_stderr import make_nonblocking
from raftkv_server.process.python_build import this_python
from raftkv_server.process.signals import Signals, exiting_on_sigterm
from raftkv_server.process.writable_temp_dirs import temporary_places

__all__ = ["app", "example_commands", "introduction"]

_CLIENT_LISTENERS: Final = (
    ("http", "RAFTKV_URL", f"http://127.0.0.1:{HTTP_PORT}"),
    ("management", "RAFTKV_MANAGEMENT_URL", "http://127.0.0.1:6000"),
)
"""The listeners that commands and clients use: listener, environment variable, default URL."""

app = typer.Typer(add_completion=False)


@app.command()
def up(
    *,
    nodes: Annotated[
        int | None,
        typer.Option(min=1, help="Number of nodes. Default: 3 if an installed consensus engine replicates, else 1."),
    ] = None,
    observers: Annotated[
        int | None,
        typer.Option(min=0, help="Number of further nodes that have all data and no vote. They need sidecar."),
    ] = None,
    single_process: Annotated[
        bool,
        typer.Option(
            "--single-process", help="Run one node, all in this process. The only way on macOS and Windows."
        ),
    ] = False,
    storage: Annotated[
        str | None,
        typer.Option(
            help="Storage engine. Default: lmdb if it is installed, else memory.", autocompletion=names_of("storage")
        ),
    ] = None,
    consensus: Annotated[
        str | None,
        typer.Option(
            help="Consensus engine: pysyncobj (RaftKV's own Raft, with PySyncObj's leader election; the default), "
            "sidecar (HashiCorp Raft, an established library), or solo (the default for one node).",
            autocompletion=names_of("consensus"),
        ),
    ] = None,
    data_dir: Annotated[Path, typer.Option(help="Directory for the nodes' data and configuration.")] = Path("data"),
    http_port: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=65_535,
            help=f"Client port of the first node; all other ports shift with it. Later runs keep it. "
            f"Default: {HTTP_PORT}.",
        ),
    ] = None,
    management_port: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=65_000,
            help="Management port of the first node; the other nodes follow. Default: 2080 below the client port.",
        ),
    ] = None,
    etcd_port: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=65_000,
            help="Also serve etcd's clients: at this port on the first node, such as 2379; the other nodes follow. "
            "Later runs keep it.",
        ),
    ] = None,
    fresh: Annotated[
        bool, typer.Option("--fresh", help="First remove the nodes and data of an earlier run.")
    ] = False,
    restore: Annotated[
        str | None,
        typer.Option(
            metavar="ADDRESS|FILE",
            help="Start a new cluster with the data of a backup. Nothing is ever written to ADDRESS.",
            show_default=False,
        ),
    ] = None,
    at: At = None,
    epoch: Epoch = None,
    key_file: KeyFile = None,
    credentials_file: CredentialsFile = None,
    restart: Annotated[
        bool | None,
        typer.Option(
            "--restart/--no-restart",
            help="Restart a node when it dies. Default: yes with several nodes, no with one.",
            show_default=False,
        ),
    ] = None,
) -> None:
    """Run a cluster on this machine, in the foreground, to try things out.

    Ctrl-C or SIGTERM stops all nodes. Their data stays, and the next run
    continues with it. Each node has its configuration in its own folder, such
    as DATA_DIR/node1/raftkv.toml; `raftkv serve` with that file runs the node
    alone.
    """
    registry = installed_plugins()
    wanted = ClusterOptions(
        nodes,
        storage,
        consensus,
        http_port,
        management_port,
        restored=restore is not None,
        etcd_port=etcd_port,
        observers=observers,
    )
    single_process = single_process or not IS_LINUX
    if single_process:
        wanted = one_node(wanted, restart=restart)
    has_restore_options = any(each is not None for each in (at, epoch, key_file, credentials_file))
    if restore is None and has_restore_options:
        raise ConfigError("--at, --epoch, --key-file and --credentials-file require --restore")

    source = None if restore is None else BackupSource.parse(restore, at, epoch, key_file, credentials_file)
    backup_variables = sorted(name for name in os.environ if name.startswith("RAFTKV_SERVICE__BACKUP"))
    if source and source.address and backup_variables:
        raise ConfigError(
            f"a cluster from `up --restore` must not upload backups; unset {', '.join(backup_variables)}"
        )
    if not any(data_dir.glob("node*")):
        _dry_run(wanted, registry, data_dir)

    with ExitStack() as held:
        lock = held.enter_context(closing(DirectoryLock.acquire(Layout(data_dir))))
        if fresh:
            _dry_run(wanted, registry, data_dir)

        if source is not None:
            laid_out = _restore(source, wanted, registry, data_dir, fresh=fresh)
        else:
            if fresh:
                wipe(data_dir)
            laid_out = lay_out(data_dir, wanted, registry, os.environ)

        console = registry.find("plugin", "console")
        has_console = console is not None and console.status == "ok"
        if single_process:
            _run_here(laid_out[0], registry, data_dir, has_console=has_console)
            return

        if len(laid_out) > 1:
            laid_out = [with_one_worker(node, registry) for node in laid_out]
        should_restart = len(laid_out) > 1 if restart is None else restart
        members = [
            held.enter_context(closing(LocalMember(node, registry, restart=should_restart))) for node in laid_out
        ]
        ports.check(laid_out, registry)
        own_fds = [*lock.descriptors, *(number for member in members for number in member.own_fds)]
        if all(preload(node.config, own_fds) for node in laid_out) and not is_fork_unsafe(own_fds):
            for member in members:
                member.use_forks()
        status = _run(members, introduction(members, wanted, data_dir, registry), has_console=has_console)

    raise typer.Exit(status)


def _run_here(node: Node, registry: Registry, data_dir: Path, *, has_console: bool) -> None:
    """Serve one node in this process (--single-process), after printing the introduction."""
    config = node.config
    ports.check([node], registry)
    typer.echo(f"raftkv {__version__}: 1 node in one process, storage {config.storage.name}, data in {data_dir}")
    if not IS_LINUX:
        typer.echo("This is --single-process, for development: clusters and production need Linux.")

    urls = [(each.what, ports.url(config, each)) for each in bound(config, registry) if each.transport]
    serve(
        config,
        registry,
        [*node.warnings, *example_commands([Row(node.name, "ready", urls=urls)], has_console=has_console)],
    )


def _restore(
    source: BackupSource, wanted: ClusterOptions, registry: Registry, data_dir: Path, *, fresh: bool
) -> list[Node]:
    """Create a cluster with the data of a backup.

    An existing cluster is removed only after the backup was fetched and validated.
    """
    from raftkv_server.node.storage.backup import check_backup  # noqa: PLC0415  (slow to import, and seldom needed)

    if not fresh:
        check_conflict(data_dir, wanted)
    with exiting_on_sigterm(), scratch_folder(data_dir) as scratch:
        backup = source.fetch(scratch)
        check_backup(backup)
        if fresh:
            wipe(data_dir)
        laid_out = lay_out(data_dir, wanted, registry, os.environ)
        _fill([node for node in laid_out if not node.config.node.join_as_observer], backup, registry, data_dir)

    return laid_out


def _fill(nodes: Sequence[Node], backup: Path, registry: Registry, data_dir: Path) -> None:
    """Restore the backup on all nodes of a new cluster, in parallel processes. If one of them fails, remove the
    cluster."""
    from multiprocessing import get_context  # noqa: PLC0415  (slow to import, and rarely needed)

    from raftkv_client.cli.progress_bar import progress_bar  # noqa: PLC0415
    from raftkv_server.node.storage.backup import restore  # noqa: PLC0415

    def fill(node: Node) -> None:
        signal(SIGINT, SIG_IGN)  # the parent process stops this one
        try:
            restore(node.config, registry, backup, lambda _done, _all: None)
        except Exception as error:  # noqa: BLE001 - reported like a command's error
            sys.exit(report(error))

    first, *others = nodes
    filling = [get_context("fork").Process(target=fill, args=(node,)) for node in others]
    try:
        for process in filling:
            process.start()
        with progress_bar("restore") as progress:
            restore(first.config, registry, backup, progress)
        for node, process in zip(others, filling, strict=True):
            process.join()
            if process.exitcode:
                raise DataDirectoryError(f"restoring {node.name} failed, so no cluster was created")
    except BaseException:
        for process in filling:
            if process.pid is not None:
                process.kill()
                process.join()
        wipe(data_dir)
        raise


def _dry_run(wanted: ClusterOptions, registry: Registry, data_dir: Path) -> None:
    """Try a new cluster's configuration in a temporary folder first, so that a refused one changes nothing here."""
    with TemporaryDirectory(prefix="raftkv-", dir=next(iter(temporary_places(data_dir)), None)) as elsewhere:
        laid_out = lay_out(Path(elsewhere), wanted, registry, os.environ)
        ports.check(laid_out, registry)
        check_machine(laid_out[0].config, registry, prepare=True)  # the others differ only in their addresses


def introduction(
    members: Sequence[LocalMember], wanted: ClusterOptions, data_dir: Path, registry: Registry
) -> list[str]:
    """Return the lines to print before the nodes start."""
    config = members[0].node.config
    count = "1 node" if len(members) == 1 else f"{len(members)} nodes"
    lines = [
        f"raftkv {__version__}: {count}, storage {config.storage.name}, consensus {config.consensus.name}, "
        f"data in {data_dir}"
    ]
    if wanted.nodes is None and wanted.consensus is None and len(members) == 1:
        lines.append(_why_one(members[0], registry))
    if wanted.http_port is None:
        summary = ports.moved(members[0].node, registry)
        if summary:
            lines.append(summary)
    if not config.transports:
        lines.append(
            "No transport is usable, so only the node socket is served; `raftkv plugins` shows why http is missing."
        )

    python = this_python()
    if not python.optimised:
        lines.append(f"{python}: raftkv runs faster on an optimised build, such as Debian's or uv's.")
    return lines + [f"{member.node.name}: {warning}" for member in members for warning in member.node.warnings]


def _why_one(member: LocalMember, registry: Registry) -> str:
    """Explain why `raftkv up` starts one node instead of three."""
    replicated = consensus_engines(registry)
    if not replicated:
        return "One node, because no consensus engine that replicates is installed."
    if member.node.config.consensus.name in replicated:
        return f"One node, as configured in {member.node.config_file}."
    return (
        f"One node, as configured in {member.node.config_file}. To run three nodes on {replicated[0]}, choose "
        "another --data-dir, or pass --fresh, which removes this node's data."
    )


def _run(members: Sequence[LocalMember], introduction: Sequence[str], *, has_console: bool) -> int:
    """Run all nodes until they have exited; return the exit status."""
    make_nonblocking(lambda event, lines: typer.echo(f"{lines} {event}"), "stdout")
    with Signals() as signals:
        for member in members:
            member.start()
        view = open_view()  # its imports overlap with the nodes' start
        try:
            with suppress(OSError):
                for line in introduction:
                    view.say(line)
            return _watch(members, view, signals, has_console=has_console)
        finally:
            with suppress(OSError):
                view.close()


def _watch(members: Sequence[LocalMember], view: Plain | Table, signals: Signals, *, has_console: bool) -> int:
    """Supervise the nodes and show their status until all have exited. Returns the exit code."""
    hints: list[str] = []
    while True:
        now = time.monotonic()
        stops = signals.stops
        for member in members:
            if stops == 1:  # the first signal stops the nodes gracefully, and a further one forces them
                member.stop()
            elif stops:
                member.force()
            member.step(now)

        rows = [member.row(now) for member in members]
        answering = [member for member, row in zip(members, rows, strict=True) if row.applied is not None]
        rows = compare(rows, {member.node.name: member.samples.digests for member in answering})
        hints = hints or example_commands(rows, has_console=has_console)
        with suppress(OSError):  # nodes need a clean stop even if the output goes to a full disk
            view.show(rows, hints)
            for member in members:
                while member.failures:
                    view.say(member.failures.pop(0))

        if all(member.ended for member in members):
            counted = [member for member in members if not (stops and member.down)]
            return max((member.exit_code for member in counted), default=0)

        times = [member.wake_at for member in members]
        signals.wait(
            [descriptor for member in members for descriptor in member.descriptors],
            until=min((at for at in times if at is not None), default=None),
        )


def example_commands(rows: Sequence[Row], *, has_console: bool = False) -> list[str]:
    """Return commands to try once all nodes have started: a write to one node, and a read from another if there is
    one. If the nodes use other URLs than the defaults, `export` lines come first. The console's URL is above them."""
    if any(row.state in {"starting", "waiting", "catching up"} for row in rows):
        return []
    ready = [dict(row.urls) for row in rows if row.state == "ready"]
    nodes = [urls for urls in ready if "http" in urls]
    if not nodes:
        return []

    exports = [
        f"  export {variable}={','.join(node[what] for node in nodes if what in node)}"
        for what, variable, usual in _CLIENT_LISTENERS
        if nodes[0].get(what, usual) != usual
    ]
    write_url = nodes[0]["http"]
    read_url = nodes[1]["http"] if len(nodes) > 1 else write_url
    lines = ["Try it:", *exports, f"  curl -X PUT -d world {write_url}/v1/kv/hello", f"  curl {read_url}/v1/kv/hello"]
    endpoints = ",".join(node["etcd"] for node in nodes if "etcd" in node)
    if endpoints:
        lines.append(f"  etcdctl --endpoints {endpoints} get hello")
    return [f"console  {write_url}/console/", *lines] if has_console else lines
