"""Rewrites `raftkv doctor`'s remedies for clusters that are managed through a `raftkv init` directory."""

from __future__ import annotations

import os
import re
import shlex
from contextlib import suppress
from pathlib import Path
from typing import Any, Final

__all__ = ["use_folder"]

_CONFIGURATION_CHECKS: Final = re.compile(
    r"clear_text|configuration|open_listener|shared_options|sign_ins|unenforced_rules|write_checks|(?!spare)\w+_members"
)
"""The checks whose remedy is a change of the nodes' options or plugins."""


def use_folder(report: dict[str, Any]) -> None:
    """Rewrite the remedies in `report` to use `raftkv init` and `deploy`, if the environment variables point to
    this cluster's deployment directory.
    """
    folder = Path(os.environ.get("RAFTKV_CA_FILE", "")).parent
    cluster_toml = ""
    with suppress(OSError):  # there is no such folder
        hosts = {path.name: path.read_text("utf-8", "replace").strip() for path in folder.glob("hosts/node*[0-9]")}
        cluster_toml = (folder / "cluster.toml").read_text("utf-8", "replace")

    is_this_cluster = f'"{report["cluster_id"]}"' in cluster_toml
    if not is_this_cluster:
        return

    quoted_folder = shlex.quote(str(folder.absolute()))
    is_trial = any(re.fullmatch(r"127\.[\d.]+|localhost|::1", host) for host in hosts.values())
    deploy = f"raftkv deploy {quoted_folder}"
    is_kubernetes = "\nnamespace = " in cluster_toml
    install = deploy if is_kubernetes else f"{deploy} --wheel dist/"

    for finding in report["findings"]:
        for field in ("remedy", "command"):
            finding[field] = re.sub(
                r"(raftkv \w+) FOLDER", lambda found: f"{found[1]} {quoted_folder}", finding[field]
            )

        # Members are added and removed with `raftkv init`, so that the directory stays current.
        command = finding["command"]
        next_step = deploy
        new_member = re.match(r"raftkv members (?:add|replace) (\S+)", command)
        if new_member:
            command = f"raftkv init {quoted_folder} --add {shlex.quote(hosts.get(new_member[1]) or 'HOST')}"
            next_step = install
        elif finding["check"] == "observer_away" and not is_trial:
            command = command.replace("raftkv members remove", f"raftkv init {quoted_folder} --remove")

        if command.startswith("raftkv init ") and not is_trial:  # for a trial, `init` prints the next steps
            command += f" && {next_step}"
        elif not command and _CONFIGURATION_CHECKS.fullmatch(finding["check"]):
            finding["remedy"] += f". Make the change in {folder / 'raftkv.toml'} or in a node's own file, and run"
            command = f"raftkv init {quoted_folder} --update" if is_trial else deploy
        elif not command and not is_trial and finding["check"] == "releases":
            command = install

        finding["command"] = command
