"""The command-line interface of `raftkv deploy`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated

import typer

from raftkv_core.errors import ConfigError
from raftkv_ops.deploy.machines import deploy_machines
from raftkv_ops.deploy.pods import deploy_pods
from raftkv_ops.deploy.rollout import Interrupted, say
from raftkv_ops.deploy.site_failover import take_over
from raftkv_ops.init.cluster_directory import Cluster

__all__ = ["deploy"]


def deploy(
    folder: Annotated[Path, typer.Argument(metavar="FOLDER", help="The directory that `raftkv init` wrote.")],
    *,
    wheel: Annotated[
        Path | None,
        typer.Option(help="RaftKV's wheel, or a directory with one per CPU architecture. Default: keep the release."),
    ] = None,
    user: Annotated[
        str | None,
        typer.Option(help="Log in as this user: root, or one with sudo. Default: as last time, or as ssh does."),
    ] = None,
    reinstate: Annotated[
        list[str] | None,
        typer.Option(
            metavar="FILE", help="Deploy this secret file although a newer one has replaced it; repeatable."
        ),
    ] = None,
    start: Annotated[
        list[str] | None, typer.Option(metavar="NODE", help="Also start this node, which was stopped; repeatable.")
    ] = None,
    zone: Annotated[
        str | None,
        typer.Option(
            "--take-over",
            metavar="ZONE",
            help="After a disaster, make this zone's observers the cluster. Writes that they lack are lost.",
        ),
    ] = None,
    dry_run: Annotated[bool, typer.Option("--dry-run", help="Only show the plan, and check the options.")] = False,
    yes: Annotated[bool, typer.Option("--yes", help="Do not ask for confirmation, even before an outage.")] = False,
) -> None:
    """Make a cluster follow its folder: options, plugins, certificates, members and release.

    This shows its plan and asks. It checks the new files on every host, and then
    restarts one node at a time, the leader last. It needs ssh, or kubectl for a
    cluster on Kubernetes. An interrupted run can be repeated.
    """
    cluster = Cluster.read(folder)
    is_on_kubernetes = bool(cluster.choices.namespace)
    if is_on_kubernetes:
        if wheel or user or start or zone is not None:
            raise ConfigError(
                "--wheel, --user, --start and --take-over do not apply to Kubernetes; set the image in workload.yaml"
            )
    elif cluster.is_trial:
        raise ConfigError(
            f"a loopback cluster needs no deploy; run `raftkv init {cluster.argument('')} --update`, and restart its "
            "nodes"
        )

    _refuse_unknown_nodes(start or [], cluster)

    try:
        if is_on_kubernetes:
            deploy_pods(cluster, reinstate or [], dry_run=dry_run, yes=yes)
        else:
            wheels = _find_wheels(wheel) if wheel else []
            if zone is not None:
                take_over(cluster, zone, user, dry_run=dry_run, yes=yes)
                if dry_run:
                    return
                # The take-over has rewritten the folder. A deployment completes it, and needs no second confirmation.
                cluster = Cluster.read(folder)
                yes = True
            deploy_machines(cluster, wheels, user, start or [], reinstate or [], dry_run=dry_run, yes=yes)
    except (KeyboardInterrupt, typer.Abort) as error:
        say(_describe_interruption(error, is_take_over=zone is not None))
        raise


def _refuse_unknown_nodes(start: list[str], cluster: Cluster) -> None:
    unknown = sorted({*start} - cluster.current.keys())
    if unknown:
        raise ConfigError(f"--start {unknown[0]}: no such node; the nodes are {', '.join(cluster.current)}")


def _describe_interruption(error: BaseException, *, is_take_over: bool) -> str:
    """Say what Ctrl-C has left. During the rollout itself, the error already lists the state of each node."""
    if isinstance(error, Interrupted):
        return str(error)
    return "Interrupted. " + ("Run the same command again to finish." if is_take_over else "No node was changed.")


def _find_wheels(path: Path) -> list[Path]:
    """Return the wheel files to install for `--wheel PATH`, including those in a `dependencies` subdirectory.

    Raises ConfigError if none of them is RaftKV's wheel.
    """
    found = [each for each in (path, *path.glob("*.whl")) if each.is_file()]
    if not any(each.match("raftkv-*.whl") for each in found):
        raise ConfigError(f"--wheel {path}: there is no raftkv-*.whl; `make dist` builds them")
    return [*found, *found[0].parent.glob("dependencies/*.whl")]
