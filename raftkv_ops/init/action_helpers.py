"""Helpers shared by the actions of `raftkv init`: selecting the file generator, saving, and printing the next
steps.
"""

from __future__ import annotations

from collections.abc import Sequence

import typer

from raftkv_ops.init.certificates import Authority
from raftkv_ops.init.cluster_directory import Cluster, Files
from raftkv_ops.init.kubernetes import Kubernetes
from raftkv_ops.init.machine_files import Machines
from raftkv_ops.init.staged_files import Draft

__all__ = ["become_admin", "print_steps", "save", "target_of", "validity", "warn"]


def target_of(cluster: Cluster, image: str = "") -> Machines | Kubernetes:
    return Kubernetes(cluster, image) if cluster.choices.namespace else Machines(cluster)


def save(cluster: Cluster, written: Files, new: Sequence[str] = (), image: str = "") -> Draft:
    """Write the files, and merge the shared configuration into every node.

    `new` lists the nodes that were just created.
    """
    draft = Draft(cluster, written)
    target_of(cluster, image).update(draft, new)
    draft.save()
    (cluster.folder / "plugins").mkdir(mode=0o700, exist_ok=True)
    return draft


def validity(authority: Authority) -> str:
    reason = ", when the CA expires" if authority.ends_soon else ""
    return f"Certificates last until {authority.issues_until:%Y-%m-%d}{reason}."


def become_admin(cluster: Cluster) -> str:
    return f"source {cluster.argument('admin.env')}"


def warn(text: str) -> None:
    typer.echo(f"warning: {text}", err=True)


def print_steps(steps: Sequence[str]) -> None:
    typer.echo("\nNext:\n" + "\n".join(f"  {step}" for step in steps))
