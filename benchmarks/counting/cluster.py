"""Starts the nodes of a cluster, and a worker of each transport, on one event loop."""

from __future__ import annotations

import asyncio
import random
from dataclasses import replace
from pathlib import Path
from typing import Any, Final

import lmdb
import msgspec
from raftkv_transport_etcd.plugin import EtcdSettings
from raftkv_transport_etcd.serving.transport import EtcdTransport
from raftkv_transport_http_falcon.serving.in_process import InProcessHttp

from benchmarks.counting.loop import InlineLogExecutor, SteppedLoop
from raftkv_core.config import Config
from raftkv_core.registry import Registry
from raftkv_ops.up.layout import ClusterOptions, lay_out
from raftkv_server.frontend.worker import configure_logging, connect
from raftkv_server.node.runtime import NodeRuntime
from raftkv_server.process.datadir import DataDirectory
from raftkv_testing.ports import free_block, free_http_port

__all__ = ["start_cluster"]

START_S: Final = 15.0
"""Simulated time for the election, and for a new cluster to raise its format."""
SETTINGS: Final = {"RAFTKV_LOG__SEGMENT_BYTES": "16MiB"}


class _Node(NodeRuntime):
    """A node whose workers run on its own event loop, but still use the node socket."""

    def __init__(self, config: Config, registry: Registry) -> None:
        super().__init__(config, registry, DataDirectory.open(config))
        self._env = replace(self._env, log_executor=InlineLogExecutor, random=random.Random(config.node.id))
        self.tables = {each.name: each.settings for each in config.transports}

    async def _start_transports(self) -> None:
        config, resolved = self._env.config, self._env.data.resolved_file
        resolved.write_bytes(config.to_json())
        etcd = EtcdTransport(await connect(resolved), msgspec.convert(self.tables["etcd"], EtcdSettings))
        etcd.node_id = config.node.id
        self._transports += [etcd, InProcessHttp(await connect(resolved), config, listens=True)]
        for transport in self._transports:
            await transport.start()


def _share_lmdb_environments() -> None:
    """Give workers their node's environment, because a process cannot open the same one twice."""
    open_environment = lmdb.open
    environments: dict[str, lmdb.Environment] = {}

    def open_shared(path: str, **options: Any) -> lmdb.Environment:
        if not options["readonly"]:
            environments[path] = open_environment(path, **options)
        return environments[path]

    vars(lmdb).update(open=open_shared)


async def start_cluster(loop: SteppedLoop, folder: Path, engine: str) -> dict[str, str]:
    """Start a cluster that runs until the process exits. Return the leader's addresses by transport."""
    _share_lmdb_environments()
    count = 1 if engine == "solo" else 3
    options = ClusterOptions(count, "lmdb", engine, free_http_port(count), etcd_port=free_block(range(count)))
    registry = Registry.discover()
    configs = [node.config for node in lay_out(folder, options, registry, SETTINGS)]
    configure_logging(configs[0].logging, node="all")
    nodes = [_Node(config, registry) for config in configs]
    await asyncio.gather(*(node.start() for node in nodes), loop.advance(START_S))
    (leader,) = (node for node in nodes if node.parts.engine.status().role == "leader")
    return {name: table["bind"] for name, table in leader.tables.items()}
