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
    choices = ""
    with suppress(OSError):  # there is no such folder
        hosts = {path.name: path.read_text("utf-8", "replace").strip() for path in folder.glob("hosts/node*[0-9]")}
        choices = (folder / "cluster.toml").read_text("utf-8", "replace")

    if f'"{report["cluster_id"]}"' not in choices:
        return
    name = shlex.quote(str(folder.absolute()))
    is_trial = any(re.fullmatch(r"127\.[\d.]+|localhost|::1", host) for host in hosts.values())
    deploy = f"raftkv deploy {name}"
    install = deploy if "\nnamespace = " in choices else f"{deploy} --wheel dist/"
    for finding in report["findings"]:
        for field in ("remedy", "command"):
            finding[field] = re.sub(r"(raftkv \w+) FOLDER", lambda found: f"{found[1]} {name}", finding[field])
        command = finding["command"]
        then = deploy
        change = re.match(r"raftkv members (?:add|replace) (\S+)", command)
        if change:
            command = f"raftkv init {name} --add {shlex.quote(hosts.get(change[1]) or 'HOST')}"
            then = install
        elif finding["check"] == "observer_away" and not is_trial:
            command = command.replace("raftkv members remove", f"raftkv init {name} --remove")

        if command.startswith("raftkv init ") and not is_trial:  # for a trial, `init` prints the next steps
            command += f" && {then}"
        elif not command and _CONFIGURATION_CHECKS.fullmatch(finding["check"]):
            finding["remedy"] += f". Make the change in {folder / 'raftkv.toml'} or in a node's own file, and run"
            command = f"raftkv init {name} --update" if is_trial else deploy
        elif not (command or is_trial) and finding["check"] == "releases":
            command = install

        finding["command"] = command
