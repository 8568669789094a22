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
    source = _parse_restore_options(restore, at, epoch, key_file, credentials_file)
    is_new_cluster = not any(data_dir.glob("node*"))
    if is_new_cluster:
        # Taking the lock creates the directory, which invalid options must not leave behind.
        _dry_run(wanted, registry, data_dir)

    with ExitStack() as held:
        lock = held.enter_context(closing(DirectoryLock.acquire(Layout(data_dir))))
        laid_out = _prepare_nodes(source, wanted, registry, data_dir, fresh=fresh)
        console = registry.find("plugin", "console")
        has_console = console is not None and console.status == "ok"
        if single_process:
            _run_here(laid_out[0], registry, data_dir, has_console=has_console)
            return

        members = _create_members(laid_out, registry, lock, held, restart=restart)
        status = _run(members, introduction(members, wanted, data_dir, registry), has_console=has_console)

    raise typer.Exit(status)


def _parse_restore_options(
    restore: str | None, at: str | None, epoch: str | None, key_file: Path | None, credentials_file: Path | None
) -> BackupSource | None:
    """Return the backup that `--restore` names, or None without that option. Raises ConfigError."""
    if restore is None:
        if any(each is not None for each in (at, epoch, key_file, credentials_file)):
            raise ConfigError("--at, --epoch, --key-file and --credentials-file require --restore")
        return None

    source = BackupSource.parse(restore, at, epoch, key_file, credentials_file)
    backup_variables = sorted(name for name in os.environ if name.startswith("RAFTKV_SERVICE__BACKUP"))
    if source.address and backup_variables:
        raise ConfigError(
            f"a cluster from `up --restore` must not upload backups; unset {', '.join(backup_variables)}"
        )
    return source


def _prepare_nodes(
    source: BackupSource | None, wanted: ClusterOptions, registry: Registry, data_dir: Path, *, fresh: bool
) -> list[Node]:
    """Return the nodes in `data_dir`: the existing ones, or new ones, which get the data of `source` if given."""
    if fresh:
        # Invalid options must be noticed before the old cluster is removed.
        _dry_run(wanted, registry, data_dir)
    if source is not None:
        return _restore(source, wanted, registry, data_dir, fresh=fresh)
    if fresh:
        wipe(data_dir)
    return lay_out(data_dir, wanted, registry, os.environ)


def _create_members(
    nodes: list[Node], registry: Registry, lock: DirectoryLock, held: ExitStack, *, restart: bool | None
) -> list[LocalMember]:
    """Return a supervisor for each node, ready to start. `held` closes them."""
    has_several_nodes = len(nodes) > 1
    if has_several_nodes:
        nodes = [with_one_worker(node, registry) for node in nodes]
    if restart is None:
        # In a cluster, a killed node comes back by default, so that its recovery can be watched.
        restart = has_several_nodes
    members = [held.enter_context(closing(LocalMember(node, registry, restart=restart))) for node in nodes]
    ports.check(nodes, registry)

    # Forking from this process, with the nodes' modules already imported, is faster than starting new interpreters.
    # It is unsafe if a plugin has started a thread or opened a descriptor. These descriptors are the command's own.
    own_fds = [*lock.descriptors, *(descriptor for member in members for descriptor in member.own_fds)]
    if all(preload(node.config, own_fds) for node in nodes) and not is_fork_unsafe(own_fds):
        for member in members:
            member.use_forks()
    return members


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
        _restore_on_all_nodes(
            [node for node in laid_out if not node.config.node.join_as_observer], backup, registry, data_dir
        )

    return laid_out


def _restore_on_all_nodes(nodes: Sequence[Node], backup: Path, registry: Registry, data_dir: Path) -> None:
    """Restore the backup on all nodes of a new cluster in parallel. If one of them fails, remove the cluster."""
    from multiprocessing import get_context  # noqa: PLC0415  (slow to import, and rarely needed)

    from raftkv_client.cli.progress_bar import progress_bar  # noqa: PLC0415
    from raftkv_server.node.storage.backup import restore  # noqa: PLC0415

    def restore_in_child(node: Node) -> None:
        # On Ctrl-C, the parent process kills this one.
        signal(SIGINT, SIG_IGN)
        try:
            restore(node.config, registry, backup, lambda _done, _all: None)
        except Exception as error:  # noqa: BLE001 - reported like a command's error
            sys.exit(report(error))

    # The first node is restored in this process, which shows the progress.
    first, *others = nodes
    children = [get_context("fork").Process(target=restore_in_child, args=(node,)) for node in others]
    try:
        for child in children:
            child.start()
        with progress_bar("restore") as progress:
            restore(first.config, registry, backup, progress)
        for node, child in zip(others, children, strict=True):
            child.join()
            if child.exitcode:
                raise DataDirectoryError(f"restoring {node.name} failed, so no cluster was created")
    except BaseException:
        started_children = [child for child in children if child.pid is not None]
        for child in started_children:
            child.kill()
            child.join()
        wipe(data_dir)
        raise


def _dry_run(wanted: ClusterOptions, registry: Registry, data_dir: Path) -> None:
    """Try a new cluster's configuration in a temporary folder first, so that a refused one changes nothing here."""
    with TemporaryDirectory(prefix="raftkv-", dir=next(iter(temporary_places(data_dir)), None)) as elsewhere:
        laid_out = lay_out(Path(elsewhere), wanted, registry, os.environ)
        ports.check(laid_out, registry)
        # One node is enough, because the others differ only in their addresses.
        check_machine(laid_out[0].config, registry, prepare=True)


def introduction(
    members: Sequence[LocalMember], wanted: ClusterOptions, data_dir: Path, registry: Registry
) -> list[str]:
    """Return the lines that `raftkv up` prints first: what it runs, and whatever differs from what a user expects."""
    config = members[0].node.config
    count = "1 node" if len(members) == 1 else f"{len(members)} nodes"
    lines = [
        f"raftkv {__version__}: {count}, storage {config.storage.name}, consensus {config.consensus.name}, "
        f"data in {data_dir}"
    ]
    is_single_node_unexpected = len(members) == 1 and wanted.nodes is None and wanted.consensus is None
    if is_single_node_unexpected:
        lines.append(_explain_single_node(members[0], registry))
    if wanted.http_port is None:
        unusual_ports = ports.moved(members[0].node, registry)
        if unusual_ports:
            lines.append(unusual_ports)
    if not config.transports:
        lines.append(
            "No transport is usable, so only the node socket is served; `raftkv plugins` shows why http is missing."
        )

    python = this_python()
    if not python.optimised:
        lines.append(f"{python}: raftkv runs faster on an optimised build, such as Debian's or uv's.")
    return lines + [f"{member.node.name}: {warning}" for member in members for warning in member.node.warnings]


def _explain_single_node(member: LocalMember, registry: Registry) -> str:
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
        # The view is opened after the start, so that its slow imports overlap with the nodes' own.
        view = open_view()
        try:
            with suppress(OSError):
                for line in introduction:
                    view.say(line)
            return _supervise(members, view, signals, has_console=has_console)
        finally:
            with suppress(OSError):
                view.close()


def _supervise(members: Sequence[LocalMember], view: Plain | Table, signals: Signals, *, has_console: bool) -> int:
    """Supervise the local nodes and show their status until all have exited. Return the command's exit code."""
    example_lines: list[str] = []
    while True:
        now = time.monotonic()
        stop_signal_count = signals.stops
        for member in members:
            # The first Ctrl-C stops the nodes gracefully, and the second kills them.
            if stop_signal_count == 1:
                member.stop()
            elif stop_signal_count > 1:
                member.force()
            member.step(now)

        status_rows = _status_rows(members, now)
        example_lines = example_lines or example_commands(status_rows, has_console=has_console)
        # A failed write, as to a full disk, must not end the loop, or the nodes would get no clean stop.
        with suppress(OSError):
            view.show(status_rows, example_lines)
            for member in members:
                while member.failures:
                    view.say(member.failures.pop(0))

        if all(member.ended for member in members):
            return _exit_code(members, was_stop_requested=stop_signal_count > 0)

        descriptors = [descriptor for member in members for descriptor in member.descriptors]
        wake_times = [member.wake_at for member in members]
        signals.wait(descriptors, until=min((at for at in wake_times if at is not None), default=None))


def _status_rows(members: Sequence[LocalMember], now: float) -> list[Row]:
    """Return each node's status row, marked if the node's data digest differs from those of its peers."""
    rows = [member.row(now) for member in members]
    responding = [member for member, row in zip(members, rows, strict=True) if row.applied is not None]
    return compare(rows, {member.node.name: member.samples.digests for member in responding})


def _exit_code(members: Sequence[LocalMember], *, was_stop_requested: bool) -> int:
    """Return the nodes' highest exit code. After a requested stop, nodes that were already down do not count."""
    if was_stop_requested:
        members = [member for member in members if not member.down]
    return max((member.exit_code for member in members), default=0)


def example_commands(rows: Sequence[Row], *, has_console: bool = False) -> list[str]:
    """Return example commands that write a key at one node and read it at another, once all have started."""
    if any(row.state in {"starting", "waiting", "catching up"} for row in rows):
        return []
    ready_nodes = [dict(row.urls) for row in rows if row.state == "ready"]
    node_urls = [urls for urls in ready_nodes if "http" in urls]
    if not node_urls:
        return []

    write_url = node_urls[0]["http"]
    read_url = node_urls[1]["http"] if len(node_urls) > 1 else write_url
    lines = [f"console  {write_url}/console/"] if has_console else []
    lines += ["Try it:", *_export_lines(node_urls)]
    lines += [f"  curl -X PUT -d world {write_url}/v1/kv/hello", f"  curl {read_url}/v1/kv/hello"]
    etcd_endpoints = ",".join(urls["etcd"] for urls in node_urls if "etcd" in urls)
    if etcd_endpoints:
        lines.append(f"  etcdctl --endpoints {etcd_endpoints} get hello")
    return lines


def _export_lines(node_urls: Sequence[dict[str, str]]) -> list[str]:
    """Return the `export` lines that point commands at the nodes, for each listener that is not at its default."""
    return [
        f"  export {variable}={','.join(urls[listener] for urls in node_urls if listener in urls)}"
        for listener, variable, default_url in _CLIENT_LISTENERS
        if node_urls[0].get(listener, default_url) != default_url
    ]
