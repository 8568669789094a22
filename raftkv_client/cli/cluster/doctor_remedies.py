"""Rewrites `raftkv doctor`'s remedies for clusters that are managed through a `raftkv init` directory."""

from __future__ import annotations

import os
import re
import shlex
from pathlib import Path
from typing import Any, Final, NamedTuple

__all__ = ["adapt_remedies_to_deployment"]

_CONFIGURATION_CHECKS: Final = re.compile(
    r"clear_text|configuration|open_listener|shared_options|sign_ins|unenforced_rules|write_checks|(?!spare)\w+_members"
)
"""The checks whose remedy is a change of the nodes' options or plugins."""


class _Deployment(NamedTuple):
    """The directory that `raftkv init` made for a cluster."""

    folder: Path
    hosts: dict[str, str]
    """Each node's host, by node id."""
    is_kubernetes: bool

    @property
    def quoted_folder(self) -> str:
        return shlex.quote(str(self.folder.absolute()))

    @property
    def is_trial(self) -> bool:
        """Whether the nodes run on this machine, so that there is nothing to deploy."""
        return any(re.fullmatch(r"127\.[\d.]+|localhost|::1", host) for host in self.hosts.values())

    @property
    def deploy_command(self) -> str:
        return f"raftkv deploy {self.quoted_folder}"

    @property
    def install_command(self) -> str:
        """The command that deploys the software as well as the configuration."""
        return self.deploy_command if self.is_kubernetes else f"{self.deploy_command} --wheel dist/"


def adapt_remedies_to_deployment(report: dict[str, Any]) -> None:
    """Rewrite the remedies in `report` to use `raftkv init` and `deploy`, if the environment variables point to
    this cluster's deployment directory.
    """
    deployment = _find_deployment(report["cluster_id"])
    if deployment is None:
        return

    for finding in report["findings"]:
        for field in ("remedy", "command"):
            finding[field] = _fill_in_folder(finding[field], deployment)
        if finding["command"]:
            finding["command"] = _adapt_command(finding["command"], finding["check"], deployment)
        else:
            _add_command(finding, deployment)


def _find_deployment(cluster_id: str) -> _Deployment | None:
    """Return the deployment in the directory of RAFTKV_CA_FILE; None if there is none for this cluster."""
    folder = Path(os.environ.get("RAFTKV_CA_FILE", "")).parent
    try:
        hosts = {path.name: path.read_text("utf-8", "replace").strip() for path in folder.glob("hosts/node*[0-9]")}
        cluster_toml = (folder / "cluster.toml").read_text("utf-8", "replace")
    except OSError:
        return None

    is_this_cluster = f'"{cluster_id}"' in cluster_toml
    if not is_this_cluster:
        return None
    return _Deployment(folder, hosts, is_kubernetes="\nnamespace = " in cluster_toml)


def _fill_in_folder(text: str, deployment: _Deployment) -> str:
    """Replace the placeholder in commands such as `raftkv init FOLDER`."""
    return re.sub(r"(raftkv \w+) FOLDER", lambda match: f"{match[1]} {deployment.quoted_folder}", text)


def _adapt_command(command: str, check: str, deployment: _Deployment) -> str:
    """Rewrite a suggested command to change members with `raftkv init`, which keeps the deployment's files current.

    `check` names the health check that suggested it. A trial cluster runs on this machine, and is never deployed.
    """
    init = f"raftkv init {deployment.quoted_folder}"
    next_step = deployment.deploy_command
    adds_member = re.match(r"raftkv members (?:add|replace) (?P<node_id>\S+)", command)
    if adds_member:
        host = deployment.hosts.get(adds_member["node_id"]) or "HOST"
        command = f"{init} --add {shlex.quote(host)}"
        next_step = deployment.install_command
    elif check == "observer_away" and not deployment.is_trial:
        command = command.replace("raftkv members remove", f"{init} --remove")

    needs_deploying = command.startswith("raftkv init ") and not deployment.is_trial
    return f"{command} && {next_step}" if needs_deploying else command


def _add_command(finding: dict[str, Any], deployment: _Deployment) -> None:
    """Give a finding the command that rolls out its remedy, if that is a change of configuration or an upgrade."""
    if _CONFIGURATION_CHECKS.fullmatch(finding["check"]):
        shared_config = deployment.folder / "raftkv.toml"
        finding["remedy"] += f". Make the change in {shared_config} or in a node's own file, and run"
        update_local_nodes = f"raftkv init {deployment.quoted_folder} --update"
        finding["command"] = update_local_nodes if deployment.is_trial else deployment.deploy_command
    elif finding["check"] == "releases" and not deployment.is_trial:
        finding["command"] = deployment.install_command
