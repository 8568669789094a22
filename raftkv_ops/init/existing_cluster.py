"""The actions of `raftkv init` on an existing cluster's folder."""

from __future__ import annotations

import shlex
from pathlib import Path

import typer
from msgspec.structs import replace as replace_field

from raftkv_core.errors import ConfigError
from raftkv_ops.init.action_helpers import become_admin, print_steps, save, target_of, validity
from raftkv_ops.init.backups import (
    check_key,
    check_recipients,
    credential_steps,
    needs_new_key,
    print_key_advice,
    set_target,
)
from raftkv_ops.init.ca_loading import check_authority, load_authority, trusted_authority, trusted_roots
from raftkv_ops.init.certificates import Authority
from raftkv_ops.init.cluster_directory import CHOICES, CONFIGURATION, CREDENTIALS, ROOT, Cluster, Files
from raftkv_ops.init.host_names import parse_host
from raftkv_ops.init.staged_files import Draft
from raftkv_ops.init.toml_editing import ZONE, edit
from raftkv_server.cli.config_rendering import consensus_engines
from raftkv_server.cli.lazy import installed_plugins

__all__ = ["add_node", "make_node", "remove_host", "renew_certificates", "set_backups", "update_nodes", "zone_of"]


def add_node(
    cluster: Cluster, text: str, ca: Path | None, ca_key: Path | None, *, observes: bool = False, zone: str = ""
) -> None:
    """Run `init --add`: write the files of a new node for the host `text`, and print how to add it to the cluster.

    With `observes`, it gets no vote. If the host already has a node, the new one inherits its role and zone.
    """
    if (observes or zone) and cluster.choices.namespace:
        raise ConfigError("--observer and --zone are not supported on Kubernetes")
    if observes and cluster.choices.consensus not in consensus_engines(installed_plugins(), "observers"):
        raise ConfigError(f"consensus {cluster.choices.consensus!r} has no observers; 'sidecar' has them")

    authority = trusted_authority(cluster, ca, ca_key)
    check_authority(cluster, authority)
    host = target_of(cluster).parse(text)
    replaced_id = {each: node_id for node_id, each in cluster.hosts.items()}.get(host)
    # Saving moves manual edits that all nodes have in common into the shared options, so the new node gets them too.
    # That must happen while the replaced node is still listed.
    draft = save(cluster, {})
    if replaced_id:
        observes = observes or bool(cluster.observes(replaced_id))
        zone = zone or zone_of(draft, replaced_id)

    node_id, files = make_node(cluster, authority, host, zone)
    if observes:
        cluster.choices = replace_field(cluster.choices, observers=[*(cluster.choices.observers or ()), node_id])
        # This rewrites cluster.toml, and the variables in admin.env that have "URL" in their names.
        files |= cluster.record_choices("URL")
    save(cluster, files | cluster.record_hosts(), [node_id])
    typer.echo(f"Wrote {node_id} on {host} to {cluster.folder}. {validity(authority)}")
    _print_steps_to_add(cluster, node_id, replaced_id, observes=observes)


def _print_steps_to_add(cluster: Cluster, node_id: str, replaced_id: str | None, *, observes: bool) -> None:
    """Print the commands that install a new node and make it a member, in place of `replaced_id` if there is one."""
    target = target_of(cluster)
    id_and_address = f"{node_id} {shlex.quote(target.raft_address(node_id))}"
    add = f"raftkv members add {id_and_address}{' --observer' if observes else ''}"
    replace = f"raftkv members replace {replaced_id or 'OLD'} {id_and_address}"
    if replaced_id:
        typer.echo(f"It takes the place of {replaced_id}.")
        admit = f"{replace}    # if {replaced_id} is not a member: {add}"
    else:
        admit = f"{add}    # or: {replace}; raftkv init {cluster.argument('')} --remove OLD"

    if not cluster.is_trial:
        admit = f"# without `raftkv deploy`, admit it yourself: {admit}"
    print_steps([*target.add_steps(node_id), become_admin(cluster), admit, "raftkv doctor"])


def make_node(cluster: Cluster, authority: Authority, host: str, zone: str) -> tuple[str, Files]:
    """Add a node on `host` to the cluster's definition, and return its id and its generated files."""
    node_id = cluster.add(host)
    written = target_of(cluster).add(authority, node_id)
    if zone:
        written[f"{node_id}/{CONFIGURATION}"] = edit(written[f"{node_id}/{CONFIGURATION}"], {ZONE: zone})
    return node_id, written


def zone_of(draft: Draft, node_id: str) -> str:
    return str(draft.options(f"{node_id}/{CONFIGURATION}").get(ZONE, ""))


def remove_host(cluster: Cluster, text: str) -> None:
    """Run `init --remove`: forget one node id, or all nodes of a host, and print the remaining steps."""
    host = cluster.hosts.get(text) or parse_host(text)
    gone = [text] if text in cluster.hosts else [each for each, where in cluster.hosts.items() if where == host]
    if not gone:
        known = ", ".join(f"{node_id} on {where}" for node_id, where in cluster.hosts.items())
        raise ConfigError(f"{cluster.folder} has no host or node {text!r}; it has {known}")

    if len(gone) == len(cluster.hosts):
        raise ConfigError(f"cannot remove {host}, as it is the last host; first --add another")
    cluster.remove(gone)
    steps = target_of(cluster).remove_steps(host, gone[-1])
    cluster.write(cluster.record_hosts())
    typer.echo(f"Removed {', '.join(gone)} on {host} from {cluster.folder}. The cluster itself has not changed.")
    print_steps([become_admin(cluster), *steps])


def renew_certificates(cluster: Cluster, ca: Path | None, ca_key: Path | None, extra_hosts: list[str]) -> None:
    """Run `init --renew`: reissue the nodes' certificates, and extend a generated CA that would expire first."""
    cluster.add_extra_hosts(extra_hosts)
    authority = load_authority(cluster.folder, cluster.choices, ca, ca_key)
    before = cluster.shared[ROOT]
    if authority.ends_soon and not (ca or cluster.choices.ca_file):
        authority = authority.extended()

    cluster.shared[ROOT] = trusted_roots(cluster, authority)
    check_authority(cluster, authority)
    target = target_of(cluster)
    save(cluster, target.renew(authority) | cluster.record_extra_hosts() | {ROOT: cluster.shared[ROOT]})
    typer.echo(f"Renewed the certificates in {cluster.folder}; nodes need no restart. {validity(authority)}")
    if cluster.shared[ROOT] != before:
        typer.echo(f"The CA certificate is new too: give {cluster.folder / ROOT} to all clients.")
    print_steps([*target.renew_steps(), become_admin(cluster), "raftkv doctor"])


def update_nodes(cluster: Cluster, image: str) -> None:
    save(cluster, {}, image=image)
    typer.echo(f"The nodes in {cluster.folder} have the shared options, files and plugins.")
    print_steps(target_of(cluster).update_steps())


def set_backups(cluster: Cluster, address: str, key_file: Path | None, credentials_file: Path | None) -> None:
    """Run `init --backup`: configure backups to `address` for an existing cluster, and print the next steps."""
    previous_target = cluster.choices.backup
    previous_recipient = cluster.choices.backup_recipient
    draft = Draft(cluster)
    target = target_of(cluster)
    has_lost_key = bool(previous_target) and needs_new_key(draft, key_file)
    if has_lost_key:
        # This moves a list of backup recipients that all nodes have into the shared options, to be changed there.
        target.update(draft)

    written = set_target(draft, address, key_file, credentials_file)
    if previous_target and previous_target != cluster.choices.backup:
        raise ConfigError(
            f"the cluster backs up to {previous_target} already; to change that, edit the target in {CHOICES} and "
            "admin.env, and deploy"
        )

    check_key(cluster, key_file)
    if CREDENTIALS in written:
        # The new credentials also replace a node's own copy, which would otherwise be kept as a manual edit.
        copies = (f"{node_id}/{CREDENTIALS}" for node_id in cluster.hosts)
        written |= {name: written[CREDENTIALS] for name in copies if (cluster.folder / name).exists()}

    draft.changes.update(written | cluster.record_choices("BACKUP"))
    target.update(draft)
    if has_lost_key:
        check_recipients(draft)

    draft.save()
    print_key_advice(draft, previous_recipient, key_file)
    print_steps([*credential_steps(cluster), *target.update_steps(), become_admin(cluster), "raftkv doctor"])
