"""A folder for each machine of a cluster, and the steps that start them.

D/node1/raftkv.toml                 names the other files by relative paths, so the folder runs where it lies
D/node1/node.pem, node.key, ca.pem  for clients and members alike
D/node1/cluster.secret, admin.token
D/node1/raftkv.service, raftkv.logrotate, install.sh
"""

from __future__ import annotations

import shlex
from collections.abc import Sequence

from raftkv_core.errors import ConfigError
from raftkv_server.cli.init.certificates import Authority, new_key
from raftkv_server.cli.init.cluster import CHAIN, KEY, ROOT, Cluster, Files, template
from raftkv_server.cli.init.hosts import ANY_ADDRESS, address, check_together, ip_of, is_loopback, parse_host

__all__ = ["Machines"]


class Machines:
    """Makes the files of a cluster on machines. The methods that end in `_steps` return what to do with them."""

    def __init__(self, cluster: Cluster, authority: Authority) -> None:
        self._cluster = cluster
        self._authority = authority
        self._is_trial = all(map(is_loopback, cluster.hosts.values()))

    def create(self) -> Files:
        hosts = self._cluster.hosts
        nodes = {name: content for node_id in hosts for name, content in self._node(node_id, hosts).items()}
        return nodes | self._cluster.own_files(list(hosts.values()))

    def create_steps(self) -> list[str]:
        return self._start(list(self._cluster.hosts))

    def parse(self, text: str) -> str:
        """Return the host of a new node. Raises ConfigError if it is bad."""
        host = parse_host(text)
        check_together([*self._cluster.hosts.values(), host])
        return host

    def add(self, node_id: str) -> Files:
        if (folder := self._cluster.folder / node_id).exists():
            raise ConfigError(f"{folder} exists, but `raftkv init` has no record of it; move it away")
        return self._cluster.record(node_id) | self._node(node_id, {})

    def add_steps(self, node_id: str) -> list[str]:
        return self._start([node_id])

    def raft_address(self, node_id: str) -> str:
        return address(self._cluster.hosts[node_id], self._cluster.choices.ports.raft)

    def renew(self) -> Files:
        """Sign each node's key again. A single file changes, so a node never sees a pair that does not match."""
        renewed: Files = {}
        for node_id in self._present():
            key = renewed[f"{node_id}/{KEY}"] = self._cluster.key(f"{node_id}/{KEY}")
            renewed[f"{node_id}/{CHAIN}"] = self._authority.issue(node_id, [self._cluster.hosts[node_id]], key)
            renewed[f"{node_id}/{ROOT}"] = self._cluster.shared[ROOT]
        if not renewed:
            raise ConfigError(f"{self._cluster.folder} has no node's folder; copy them back from the hosts")
        return renewed

    def renew_steps(self) -> list[str]:
        newest = {self._cluster.hosts[node_id]: node_id for node_id in self._present()}
        return [] if self._is_trial else self._install(list(newest.values()), wheel="")

    def _present(self) -> list[str]:
        """Return the nodes whose folders are here: those of removed members may be deleted."""
        return [node_id for node_id in self._cluster.hosts if (self._cluster.folder / node_id).exists()]

    def _node(self, node_id: str, members: dict[str, str]) -> Files:
        host, key = self._cluster.hosts[node_id], new_key()
        # On its own machine, a name often stands for a loopback address, at which nobody else could connect.
        bind = host if ip_of(host) or is_loopback(host) else ANY_ADDRESS
        configuration = self._cluster.configuration(node_id, members, host=host, bind=bind, data_dir="data")
        own = {
            **self._cluster.shared,
            KEY: key,
            CHAIN: self._authority.issue(node_id, [host], key),
            **{name: template(name).encode() for name in ("raftkv.service", "raftkv.logrotate", "install.sh")},
            "raftkv.toml": configuration.encode(),
        }
        return {f"{node_id}/{name}": content for name, content in own.items()}

    def _start(self, node_ids: Sequence[str]) -> list[str]:
        if not self._is_trial:
            return ["make dist    # in RaftKV's repository", *self._install(node_ids, wheel="raftkv-*.whl")]
        return [f"raftkv serve {self._cluster.argument(f'{node_id}/raftkv.toml')} &" for node_id in node_ids]

    def _install(self, node_ids: Sequence[str], *, wheel: str) -> list[str]:
        steps = []
        for node_id in node_ids:
            host = self._cluster.hosts[node_id]
            target = shlex.quote(f"root@[{host}]:" if ":" in host else f"root@{host}:")
            copy = f"scp -r {self._cluster.argument(node_id)} {wheel and f'dist/{wheel} '}{target}"
            steps.append(f"{copy} && ssh root@{host} sh {node_id}/install.sh{wheel and f' {wheel!r}'}")
        return steps
