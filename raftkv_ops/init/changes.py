"""The actions of `raftkv init` on an existing cluster's folder."""

from __future__ import annotations

import shlex
from pathlib import Path

import typer

from raftkv_core.errors import ConfigError
from raftkv_ops.init.backups import (
    check_key,
    check_recipients,
    credential_steps,
    needs_new_key,
    print_key_advice,
    set_target,
)
from raftkv_ops.init.cluster import CHOICES, CREDENTIALS, ROOT, Cluster
from raftkv_ops.init.draft import Draft
from raftkv_ops.init.hosts import parse_host
from raftkv_ops.init.signing import check_authority, load_authority, trusted_authority, trusted_roots
from raftkv_ops.init.steps import become_admin, print_steps, save, target_of, validity

__all__ = ["add_node", "remove_host", "renew_certificates", "set_backups", "update_nodes"]


def add_node(cluster: Cluster, text: str, ca: Path | None, ca_key: Path | None) -> None:
    authority = trusted_authority(cluster, ca, ca_key)
    check_authority(cluster, authority)
    target = target_of(cluster)
    host = target.parse(text)
    replaced = {where: node_id for node_id, where in cluster.hosts.items()}.get(host)
    save(cluster, {})  # while the node that is replaced still counts
    node_id = cluster.add(host)
    save(cluster, cluster.record_hosts() | target.add(authority, node_id), [node_id])
    typer.echo(f"Wrote {node_id} on {host} to {cluster.folder}. {validity(authority)}")
    new = f"{node_id} {shlex.quote(target.raft_address(node_id))}"
    add, replace = f"raftkv members add {new}", f"raftkv members replace {replaced or 'OLD'} {new}"
    forget = f"raftkv init {cluster.argument('')} --remove"
    if replaced:
        typer.echo(f"It takes the place of {replaced}.")
        admit = f"{replace}    # if {replaced} is no member: {add}"
    else:
        admit = f"{add}    # or: {replace}; {forget} OLD"
    if not cluster.is_trial:
        admit = f"# without `raftkv deploy`, admit it yourself: {admit}"
    print_steps([*target.add_steps(node_id), become_admin(cluster), admit, "raftkv doctor"])


def remove_host(cluster: Cluster, text: str) -> None:
    host = cluster.hosts.get(text) or parse_host(text)
    gone = [text] if text in cluster.hosts else [each for each, where in cluster.hosts.items() if where == host]
    if not gone:
        known = ", ".join(f"{node_id} on {where}" for node_id, where in cluster.hosts.items())
        raise ConfigError(f"{cluster.folder} has no host or node {text!r}; it has {known}")
    if len(gone) == len(cluster.hosts):
        raise ConfigError(f"{host} is the last host; first --add another")
    cluster.remove(gone)
    steps = target_of(cluster).remove_steps(host, gone[-1])
    cluster.write(cluster.record_hosts())
    typer.echo(f"Removed {', '.join(gone)} on {host} from {cluster.folder}. The cluster itself has not changed.")
    print_steps([become_admin(cluster), *steps, "raftkv doctor"])


def renew_certificates(cluster: Cluster, ca: Path | None, ca_key: Path | None) -> None:
    authority, before = load_authority(cluster.folder, cluster.choices, ca, ca_key), cluster.shared[ROOT]
    if authority.ends_soon and not (ca or cluster.choices.ca_file):
        authority = authority.extended()
    cluster.shared[ROOT] = trusted_roots(cluster, authority)
    check_authority(cluster, authority)
    target = target_of(cluster)
    save(cluster, target.renew(authority) | {ROOT: cluster.shared[ROOT]})
    typer.echo(f"Renewed the certificates in {cluster.folder}; nodes need no restart. {validity(authority)}")
    if cluster.shared[ROOT] != before:
        typer.echo(f"The authority's certificate is new too: give {cluster.folder / ROOT} to all clients.")
    print_steps([*target.renew_steps(), become_admin(cluster), "raftkv doctor"])


def update_nodes(cluster: Cluster, image: str) -> None:
    save(cluster, {}, image=image)
    typer.echo(f"The nodes in {cluster.folder} have the shared options, files and plugins.")
    print_steps(target_of(cluster).update_steps())


def set_backups(cluster: Cluster, address: str, key_file: Path | None, credentials_file: Path | None) -> None:
    before, former = cluster.choices.backup, cluster.choices.backup_recipient
    draft, target = Draft(cluster), target_of(cluster)
    if is_replaced := bool(before) and needs_new_key(draft, key_file):
        target.update(draft)  # recipients that all nodes have go into the shared file
    written = set_target(draft, address, key_file, credentials_file)
    if before and before != cluster.choices.backup:
        raise ConfigError(
            f"the cluster backs up to {before} already; to change that, edit the target in {CHOICES} and "
            "admin.env, and deploy"
        )
    check_key(cluster, key_file)
    if CREDENTIALS in written:  # also in place of a node's own
        copies = (f"{node_id}/{CREDENTIALS}" for node_id in cluster.hosts)
        written |= {name: written[CREDENTIALS] for name in copies if (cluster.folder / name).exists()}
    draft.changes.update(written | cluster.record_choices("BACKUP"))
    target.update(draft)
    if is_replaced:
        check_recipients(draft)
    draft.save()
    print_key_advice(draft, former, key_file)
    print_steps([*credential_steps(cluster), *target.update_steps(), become_admin(cluster), "raftkv doctor"])
