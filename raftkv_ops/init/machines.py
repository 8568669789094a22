"""A folder for each machine of a cluster, and the steps that start them.

D/node1/raftkv.toml                 names the other files by relative paths, so the folder runs where it lies
D/node1/node.pem, node.key, ca.pem  for clients and members alike
D/node1/cluster.secret, admin.token
D/node1/raftkv.service, raftkv.logrotate, install.sh
D/node1/backup.env or backup.conf   credentials for the backups' target, or the unit's right to write to it
D/node1/restore                     ids of the cluster and of this restore, the checksum of D/restore.backup, options
"""

from __future__ import annotations

import re
import secrets
import shlex
from collections.abc import Sequence
from typing import Final

from raftkv_core.errors import ConfigError
from raftkv_ops.init.certificates import Authority, new_key
from raftkv_ops.init.cluster import CHAIN, CREDENTIALS, KEY, ROOT, Cluster, Files, template
from raftkv_ops.init.hosts import ANY_ADDRESS, address, check_together, ip_of, is_loopback, parse_host
from raftkv_ops.init.restore import BACKUP, Restore
from raftkv_server.process.datadir import Layout

__all__ = ["Machines"]

_CONFIGURATION: Final = "raftkv.toml"


class Machines:
    """Makes the files of a cluster on machines. The methods that end in `_steps` return what to do with them."""

    def __init__(self, cluster: Cluster) -> None:
        self._cluster = cluster
        self._is_trial = all(map(is_loopback, cluster.hosts.values()))

    def create(self, authority: Authority, restore: Restore | None) -> Files:
        hosts = self._cluster.hosts
        nodes: Files = {}
        marks: Files = {}
        if restore is not None:
            words = [self._cluster.choices.id, secrets.token_hex(8), restore.checksum(), *restore.options]
            marks["restore"] = f"{' '.join(words)}\n".encode()
            marks[str(Layout("data").unrestored_file)] = b""  # so that it begins no empty cluster where it lies
        for node_id in hosts:
            nodes |= {f"{node_id}/{name}": content for name, content in marks.items()}
            nodes |= self._node(authority, node_id, hosts)
        return nodes

    def fill(self, restore: Restore) -> None:
        """Restore the nodes that will run on this machine. `install.sh` does it for the others."""
        for node_id in self._cluster.hosts if self._is_trial else ():
            restore.fill(self._cluster.folder / node_id / _CONFIGURATION)

    def create_steps(self, restore: Restore | None) -> list[str]:
        return self._start(list(self._cluster.hosts), [self._cluster.argument(BACKUP)] if restore else [])

    def parse(self, text: str) -> str:
        """Return the host of a new node. Raises ConfigError if it is bad."""
        host = parse_host(text)
        check_together([*self._cluster.hosts.values(), host])
        return host

    def add(self, authority: Authority, node_id: str) -> Files:
        if (folder := self._cluster.folder / node_id).exists():
            raise ConfigError(f"{folder} exists, but `raftkv init` has no record of it; move it away")
        return self._node(authority, node_id, {})

    def add_steps(self, node_id: str) -> list[str]:
        return self._start([node_id], [])

    def remove_steps(self, host: str, node_id: str) -> list[str]:
        """`node_id` is the newest of the nodes that were removed."""
        is_in_use = self._is_trial or host in self._cluster.hosts.values()
        stop = f"# stop {node_id}" if is_in_use else f"ssh root@{host} systemctl disable --now raftkv"
        return [f"{stop}    # if it still runs", f"rm -rf {self._cluster.argument(node_id)}"]

    def set_backups(self) -> Files:
        """Return each node's files for backups, and the `install.sh` that knows them."""
        changed: Files = {}
        for node_id in self._present():
            configuration = (self._cluster.folder / node_id / _CONFIGURATION).read_text("utf-8")
            own = {_CONFIGURATION: self._cluster.with_backups(configuration).encode(), **self._backup_files()}
            own["install.sh"] = template("install.sh").encode()
            changed |= {f"{node_id}/{name}": content for name, content in own.items()}
        return changed

    def backup_steps(self) -> list[str]:
        if self._is_trial:
            return [*self._folder_steps(), "# restart the nodes that run, one at a time"]
        restart = "# on one host at a time: systemctl daemon-reload && systemctl restart raftkv"
        return [*self._install(self._newest(), [], "--backup"), *self._folder_steps(), restart]

    def raft_address(self, node_id: str) -> str:
        return address(self._cluster.hosts[node_id], self._cluster.choices.ports.raft)

    def renew(self, authority: Authority) -> Files:
        """Sign each node's key again. A single file changes, so a node never sees a pair that does not match."""
        renewed: Files = {}
        for node_id in self._present():
            key = renewed[f"{node_id}/{KEY}"] = self._cluster.key(f"{node_id}/{KEY}")
            renewed[f"{node_id}/{CHAIN}"] = authority.issue(node_id, [self._cluster.hosts[node_id]], key)
            renewed[f"{node_id}/{ROOT}"] = self._cluster.shared[ROOT]
        return renewed

    def renew_steps(self) -> list[str]:
        return [] if self._is_trial else self._install(self._newest(), [], "")

    def _present(self) -> list[str]:
        """Return the nodes whose folders are here. Raises ConfigError if there are none."""
        if present := [node_id for node_id in self._cluster.hosts if (self._cluster.folder / node_id).exists()]:
            return present
        raise ConfigError(f"{self._cluster.folder} has no node's folder; copy them back from the hosts")

    def _newest(self) -> list[str]:
        """Return the last node of each host, which has replaced the others."""
        return list({self._cluster.hosts[node_id]: node_id for node_id in self._present()}.values())

    def _node(self, authority: Authority, node_id: str, members: dict[str, str]) -> Files:
        host, key = self._cluster.hosts[node_id], new_key()
        # On its own machine, a name often stands for a loopback address, at which nobody else could connect.
        bind = host if ip_of(host) or is_loopback(host) else ANY_ADDRESS
        configuration = self._cluster.configuration(node_id, members, host=host, bind=bind, data_dir="data")
        own = {
            **self._cluster.shared,
            KEY: key,
            CHAIN: authority.issue(node_id, [host], key),
            **{name: template(name).encode() for name in ("raftkv.service", "raftkv.logrotate", "install.sh")},
            **self._backup_files(),
            _CONFIGURATION: configuration.encode(),
        }
        return {f"{node_id}/{name}": content for name, content in own.items()}

    def _backup_files(self) -> Files:
        if folder := self._cluster.choices.backup_folder:
            quoted = re.sub(r'["\\]', r"\\\g<0>", folder).replace("%", "%%")
            # With the dash, the node also starts while the folder is missing.
            return {
                "backup.conf": f'[Unit]\nAfter=remote-fs.target\n\n[Service]\nReadWritePaths="-{quoted}"\n'.encode()
            }
        return {name: content for name, content in self._cluster.shared.items() if name == CREDENTIALS}

    def _folder_steps(self) -> list[str]:
        if not (folder := self._cluster.choices.backup_folder):
            return []
        if self._is_trial:
            return [f"mkdir -p {shlex.quote(folder)}"]
        return [f"# mount one shared {folder} on all hosts before their nodes start, writable for their user raftkv"]

    def _start(self, node_ids: Sequence[str], more: Sequence[str]) -> list[str]:
        if self._is_trial:
            starts = [f"raftkv serve {self._cluster.argument(f'{each}/{_CONFIGURATION}')} &" for each in node_ids]
        else:
            starts = self._install(node_ids, [*more, "dist/raftkv-*.whl"], "'raftkv-*.whl'")
            starts.insert(0, "make dist    # in RaftKV's repository")
        return [*self._folder_steps(), *starts]

    def _install(self, node_ids: Sequence[str], more: Sequence[str], argument: str) -> list[str]:
        """Copy each node's folder and `more` files to its host, and run `install.sh` there."""
        steps = []
        for node_id in node_ids:
            host = self._cluster.hosts[node_id]
            target = shlex.quote(f"root@[{host}]:" if ":" in host else f"root@{host}:")
            copy = " ".join(["scp -r", self._cluster.argument(node_id), *more, target])
            steps.append(f"{copy} && ssh root@{host} sh {node_id}/install.sh {argument}".rstrip())
        return steps
