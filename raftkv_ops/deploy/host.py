"""Inspects a node's installation on a remote host, and changes it by running `install.sh`."""

from __future__ import annotations

import shlex
from pathlib import Path
from typing import Final, Literal

from raftkv_ops.deploy.rollout import CommandFailed, Node, say
from raftkv_ops.deploy.ssh import UPLOADS, Ssh
from raftkv_ops.init.cluster_directory import CONFIGURATION, Files
from raftkv_ops.init.toml_editing import ETC, Options, named_files, parse

__all__ = ["PLACES", "Host"]

PLACES: Final = {
    "raftkv.service": "/etc/systemd/system/raftkv.service",
    "backup.conf": "/etc/systemd/system/raftkv.service.d/backup.conf",
    "raftkv.logrotate": "/etc/logrotate.d/raftkv",
    "host.env": f"{ETC}host.env",
}
"""Install paths of the files that raftkv.toml does not refer to."""
_RECORD: Final = f"{ETC}.deployed/"
_PROGRAM: Final = "/opt/raftkv/bin/raftkv"
_CHECKED_PROGRAM: Final = "/opt/raftkv-releases/checked/bin/raftkv"
_HISTORIES: Final = "/var/lib/raftkv-fingerprints"
_FACTS: Final = """uname -m
systemctl show --value --property SubState raftkv
for each in /etc/raftkv.switching {data}/identity.json; do [ -e "$each" ] && echo yes || echo no; done
[ ! -e /opt/raftkv ] || /opt/raftkv/bin/python -Ic 'import msgpack' 2>/dev/null && echo works || echo broken
[ ! -d /opt/raftkv/wheels ] || {{ cd /opt/raftkv/wheels; sha256sum -- *; }}"""


class Host(Node):
    """A node on a machine that is managed over SSH. Files are keyed by their relative paths in the node's folder."""

    def __init__(self, node_id: str, place: str, address: str, ssh: Ssh, cluster_id: str) -> None:
        super().__init__(node_id, place, address)
        self.ssh = ssh
        self.files: Files = {}
        self.recorded: Files = {}
        """The files as they were deployed."""
        self.deployment = b""
        """The id of the last run of `deploy` that changed the host, if any."""
        self.options: Options = {}
        self.wheels: dict[str, str] = {}
        """Checksums of the release's wheels, by name."""
        self.processor = ""
        self.is_stopped = self.is_switching = self.has_data = False
        self.uploads: dict[str, bytes | Path] = {}
        self.store_format = 0
        self.is_broken = False
        """Whether the host's Python cannot run the installed release, for example after an OS upgrade."""
        self.needs_release = False
        self.secret_history = b""
        self._history_file = f"{_HISTORIES}/{cluster_id}"

    @property
    def installed(self) -> str:
        """The id of the node that is installed on the host, if any."""
        return str(self.options.get(("node", "id"), ""))

    def inspect(self, data_dir: str) -> None:
        """Read the host's installed files, wheels and service state over SSH, and store them on this object.

        `data_dir` is the option `node.data_dir` from the local copy of the node's raftkv.toml. That directory is
        checked for data, unless this node is already installed with a different value.
        """
        installed_options = self._read_files()
        if self.installed == self.id:
            data_dir = installed_options.get(("node", "data_dir"), data_dir)
        self._read_state(self._default_data_dir if data_dir == "data" else data_dir)

    @property
    def _default_data_dir(self) -> str:
        return f"/var/lib/raftkv/{self.id}"

    def _read_files(self) -> Options:
        """Download the installed files, and the record of the last deployment. Return the options as installed."""
        found = self.ssh.download([ETC + CONFIGURATION, _RECORD, self._history_file])
        self.secret_history = found.get(self._history_file, b"")
        self.recorded = {path.removeprefix(_RECORD): each for path, each in found.items() if path.startswith(_RECORD)}
        self.deployment = self.recorded.pop("deployment", b"").strip()

        options = parse(found.get(ETC + CONFIGURATION, b""), f"{self.place}:{ETC}{CONFIGURATION}")
        paths = {name: ETC + name for name in (CONFIGURATION, *named_files(options), *self.recorded)} | PLACES
        found = self.ssh.download([*paths.values()])
        self.files = {name: found[path] for name, path in paths.items() if path in found}

        for files in (self.files, self.recorded):
            if CONFIGURATION in files:
                files[CONFIGURATION] = self._with_relative_paths(files[CONFIGURATION])
        self.options = parse(self.files.get(CONFIGURATION, b""), self.place)
        return options

    def _with_relative_paths(self, configuration: bytes) -> bytes:
        """Undo the two paths that `install.sh` rewrites, so that the file can be compared with the folder's."""
        text = configuration.replace(f'\ndata_dir = "{self._default_data_dir}"'.encode(), b'\ndata_dir = "data"')
        return text.replace(b'\naudit_file = "/var/log/raftkv/audit.jsonl"', b'\naudit_file = "audit.jsonl"')

    def _read_state(self, data_dir: str) -> None:
        """Read the CPU architecture, the service's state, whether `data_dir` has data, and the installed wheels."""
        facts = self.ssh.run(_FACTS.format(data=shlex.quote(data_dir)))
        self.processor, state, is_switching, has_data, python, *wheels = facts.decode().splitlines()
        self.is_switching = is_switching == "yes"
        self.has_data = has_data == "yes"
        self.is_broken = python == "broken"
        self.wheels = {name: checksum for checksum, name in (line.split(maxsplit=1) for line in wheels)}
        self.is_stopped = state.startswith(("stop", "final")) or state in ("dead", "failed")
        self.running_id = self.installed if self.refresh_status() or state == "running" else ""

    def keep_history(self, copy: bytes) -> None:
        """Store the checksums of all deployed versions of the secret files on the host, if they have changed.

        `copy` is the result of `SecretHistory.save`.
        """
        if copy != self.secret_history:
            self.write(self._history_file, copy)

    def write(self, file: str, content: bytes) -> None:
        """Replace a file on the host durably. Only root can read it."""
        path = shlex.quote(file)
        folder = shlex.quote(file.rpartition("/")[0])
        write = f"umask 077; mkdir -p {folder}; cat >{path}.new; [ $(wc -c <{path}.new) = {len(content)} ]"
        self.ssh.run(f"{write}; sync {path}.new; mv {path}.new {path}; sync {folder}", content)

    def control(self, verb: Literal["start", "stop"]) -> None:
        self.ssh.run(f"systemctl {verb} raftkv")

    def recover(self, *options: str) -> bytes:
        """Run `raftkv recover` with `options` on the host, as the node's OS user, and return its output."""
        command = [self._program, "recover", "--config", ETC + CONFIGURATION, *options]
        return self.ssh.run(f'cd /; PATH="$PATH:/usr/sbin:/sbin" runuser -u raftkv -- {shlex.join(command)}')

    @property
    def _program(self) -> str:
        return _CHECKED_PROGRAM if self.is_broken else _PROGRAM

    def read_status(self) -> bytes:
        return self.ssh.run(f"{self._program} status --json --config {ETC}{CONFIGURATION}")

    def raftkv(self, *words: str) -> bytes:
        variables = self.uploads.get(f"{self.id}/host.env", b"")
        assert isinstance(variables, bytes)
        lines = [line for line in variables.decode().splitlines() if line.startswith("RAFTKV_")]
        return self.ssh.run(shlex.join(["env", *lines, self._program, *words]))

    def check(self) -> bool:
        """Upload the new files and release, and return whether they pass validation. The node keeps running."""
        try:
            self.ssh.upload(self.uploads)
            self._install("--check", *self._new_wheels)
        except CommandFailed as error:
            say(error, f"{self.id}: ")
            return False
        return True

    def apply(self) -> None:
        output = self._install("--apply", *self._new_wheels) if self.needs_start else self._install()
        self.has_data = True
        self.is_broken = False
        say("\n".join(output.splitlines()[:-1]), "  ")

    def show_log_and_roll_back(self) -> None:
        try:
            log = self.ssh.run("journalctl --quiet --unit raftkv --lines 40 --output cat")
            say(log.decode(errors="replace"), "  ")
            if self.installed == self.id:
                say(self._install("--undo"))
        except CommandFailed as error:
            # The caller is about to report why the node has failed, which this error must not replace.
            say(f"{self.id} was not rolled back; its host may be down: {error}")

    @property
    def _new_wheels(self) -> list[str]:
        return [name for name in self.uploads if name.startswith("raftkv-")]

    def _install(self, *words: str) -> str:
        """Run `install.sh` on the host, and return its output.

        The output goes through a file, so that the installer finishes even if SSH disconnects.
        """
        command = f"OVERWRITE=yes FORMAT={self.store_format} sh {self.id}/install.sh {shlex.join(words)}"
        script = f"cd {UPLOADS}; {command} >output 2>&1 || {{ cat output >&2; exit 1; }}; cat output"
        return self.ssh.run(script).decode(errors="replace")
