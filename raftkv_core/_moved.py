"""Keeps the modules of releases up to 0.1.2 importable under their old paths. Nothing of ours uses these paths.

An old module is the same object as the new one. An old package, or a module that was split or has renamed names, is a
stand-in that looks each name up in the new modules. A plugin with old paths imports `raftkv_core` in its `__init__`.
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType

__all__ = ["MOVED", "Finder"]

MOVED = {
    "raftkv_consensus_pysyncobj.beginning": "raftkv_consensus_pysyncobj.bootstrap",
    "raftkv_consensus_pysyncobj.greeting": "raftkv_consensus_pysyncobj.handshake",
    "raftkv_consensus_pysyncobj.guard": "raftkv_consensus_pysyncobj.replication",
    "raftkv_consensus_pysyncobj.pace": "raftkv_consensus_pysyncobj.throttle",
    "raftkv_consensus_sidecar_grpc.keeper": "raftkv_consensus_sidecar_grpc.supervisor",
    "raftkv_consensus_sidecar_grpc.life": "raftkv_consensus_sidecar_grpc.session",
    "raftkv_core.builtin": "raftkv_server.cli",
    "raftkv_core.builtin.memory": "raftkv_storage_memory.memory_storage",
    "raftkv_core.builtin.memory_tables": "raftkv_storage_memory.tables",
    "raftkv_core.builtin.plugin": (
        "raftkv_server.cli.plugin raftkv_storage_memory.plugin raftkv_consensus_solo.plugin"
    ),
    "raftkv_core.builtin.solo": "raftkv_consensus_solo.solo_consensus",
    "raftkv_core.builtin.sorted_keys": "raftkv_storage_memory.sorted_keys",
    "raftkv_core.claims": "raftkv_server.locks",
    "raftkv_core.claims.claims": "raftkv_server.locks.claims",
    "raftkv_core.claims.layout": "raftkv_server.locks.layout",
    "raftkv_core.claims.waiting": "raftkv_server.locks.waiting",
    "raftkv_core.cli": "raftkv_server.cli",
    "raftkv_core.cli.__main__": "raftkv_server.cli.__main__",
    "raftkv_core.cli._confirming": "raftkv_server.cli.terminal",
    "raftkv_core.cli._up_figures": "raftkv_server.cli.up.metrics",
    "raftkv_core.cli._up_layout": "raftkv_server.cli.up.layout",
    "raftkv_core.cli._up_member": "raftkv_server.cli.up.member",
    "raftkv_core.cli._up_ports": "raftkv_server.cli.up.ports",
    "raftkv_core.cli._up_status": "raftkv_server.cli.up.status",
    "raftkv_core.cli._up_view": "raftkv_server.cli.up.view",
    "raftkv_core.cli.backup": "raftkv_server.cli.backup",
    "raftkv_core.cli.config": "raftkv_server.cli.config",
    "raftkv_core.cli.errors": "raftkv_server.cli.errors",
    "raftkv_core.cli.lazy": "raftkv_server.cli.lazy",
    "raftkv_core.cli.migrate": "raftkv_server.cli.migrate",
    "raftkv_core.cli.plugins": "raftkv_server.cli.plugins",
    "raftkv_core.cli.recover": "raftkv_server.cli.recover",
    "raftkv_core.cli.root": "raftkv_server.cli.root",
    "raftkv_core.cli.seal": "raftkv_server.cli.seal",
    "raftkv_core.cli.serve": "raftkv_server.cli.serve",
    "raftkv_core.cli.up": "raftkv_server.cli.up.command",
    "raftkv_core.cli.version": "raftkv_server.cli.version",
    "raftkv_core.cluster_secret": "raftkv_core.config.cluster_secret",
    "raftkv_core.commit": "raftkv_server.process.build_info",
    "raftkv_core.config.text": "raftkv_server.cli.config_text",
    "raftkv_core.deadlines": "raftkv_server._util.deadlines",
    "raftkv_core.directories": "raftkv_server.process",
    "raftkv_core.directories.datadir": "raftkv_server.process.datadir",
    "raftkv_core.directories.socketdir": "raftkv_server.process.socketdir",
    "raftkv_core.directories.temporary": "raftkv_server.process.temporary",
    "raftkv_core.files": "raftkv_core._util.files",
    "raftkv_core.join_credentials": "raftkv_server.process.join_credentials",
    "raftkv_core.listening": "raftkv_server.frontend.listener_settings",
    "raftkv_core.log": "raftkv_server.wal",
    "raftkv_core.log.contents": "raftkv_server.wal.contents",
    "raftkv_core.log.disk": "raftkv_server.wal.disk",
    "raftkv_core.log.format": "raftkv_server.wal.format",
    "raftkv_core.log.log": "raftkv_server.wal.log",
    "raftkv_core.log.opening": "raftkv_server.wal.opening",
    "raftkv_core.log.pointer": "raftkv_server.wal.pointer",
    "raftkv_core.log.recovery": "raftkv_server.wal.recovery",
    "raftkv_core.log.reserve": "raftkv_server.wal.reserve",
    "raftkv_core.log.segments": "raftkv_server.wal.segments",
    "raftkv_core.log.writer": "raftkv_server.wal.writer",
    "raftkv_core.machine": "raftkv_server.fsm",
    "raftkv_core.machine.apply": "raftkv_server.fsm.apply",
    "raftkv_core.machine.arguments": "raftkv_core.commands.arguments",
    "raftkv_core.machine.authors": "raftkv_core.commands.principal",
    "raftkv_core.machine.buffer": "raftkv_server.fsm.storage.buffer",
    "raftkv_core.machine.commands": "raftkv_core.commands",
    "raftkv_core.machine.comparing": "raftkv_server.fsm.keys.wide",
    "raftkv_core.machine.counting": "raftkv_server.fsm.keys.counters",
    "raftkv_core.machine.decode": "raftkv_core.commands.decode",
    "raftkv_core.machine.drawing": "raftkv_core.commands.lease_ids",
    "raftkv_core.machine.entries": "raftkv_core.commands.entries",
    "raftkv_core.machine.gaps": "raftkv_server.fsm.storage.empty_range_cache",
    "raftkv_core.machine.histories": "raftkv_server.fsm.snapshots.epochs",
    "raftkv_core.machine.history": "raftkv_server.fsm.storage.compaction",
    "raftkv_core.machine.labels": "raftkv_server.fsm.snapshots.labels",
    "raftkv_core.machine.leases": "raftkv_server.fsm.leases",
    "raftkv_core.machine.meta": "raftkv_server.fsm.storage.meta",
    "raftkv_core.machine.names": "raftkv_server.fsm.users",
    "raftkv_core.machine.operations": "raftkv_core.commands.operations",
    "raftkv_core.machine.puts": "raftkv_server.fsm.keys.puts",
    "raftkv_core.machine.reads": "raftkv_server.fsm.storage.reads",
    "raftkv_core.machine.records": "raftkv_core.commands.records",
    "raftkv_core.machine.recount": "raftkv_server.fsm.storage.recount",
    "raftkv_core.machine.released": "raftkv_server.fsm.format_1",
    "raftkv_core.machine.remembered": "raftkv_server.fsm.idempotency",
    "raftkv_core.machine.rules": "raftkv_core.commands.rules",
    "raftkv_core.machine.settings": "raftkv_core.commands.cluster_settings",
    "raftkv_core.machine.side_rows": "raftkv_server.fsm.storage.aux_rows",
    "raftkv_core.machine.state": "raftkv_server.fsm.state",
    "raftkv_core.machine.stream": "raftkv_server.fsm.snapshots.snapshot",
    "raftkv_core.machine.together": "raftkv_server.fsm.keys.bulk_put",
    "raftkv_core.machine.turns": "raftkv_core.commands.sequence_numbers",
    "raftkv_core.machine.wide": "raftkv_server.fsm.keys.wide",
    "raftkv_core.machine.wording": "raftkv_core.commands.safe_repr",
    "raftkv_core.node": "raftkv_server.node",
    "raftkv_core.node.__main__": "raftkv_server.node.__main__",
    "raftkv_core.node.admission": "raftkv_server.node.writes.admission",
    "raftkv_core.node.advertising": "raftkv_server.node.writes.advertising",
    "raftkv_core.node.assembly": "raftkv_server.node.assembly",
    "raftkv_core.node.audit": "raftkv_server.node.audit",
    "raftkv_core.node.barrier": "raftkv_server.node.reads.barrier",
    "raftkv_core.node.batches": "raftkv_server.node.writes.batches",
    "raftkv_core.node.catching_up": "raftkv_server.node.reads.lag",
    "raftkv_core.node.checks": "raftkv_server.node.storage.checks",
    "raftkv_core.node.children": "raftkv_server.process.children",
    "raftkv_core.node.committer": "raftkv_server.node.storage.committer",
    "raftkv_core.node.copies": "raftkv_server.node.storage.backup",
    "raftkv_core.node.digest_check": "raftkv_server.node.storage.digest_check",
    "raftkv_core.node.early": "raftkv_server.node.reads.watch_fast_path",
    "raftkv_core.node.environment": "raftkv_server.node.environment",
    "raftkv_core.node.faults": "raftkv_server.node.faults",
    "raftkv_core.node.formats": "raftkv_server.node.writes.formats",
    "raftkv_core.node.full": "raftkv_server.node.storage.read_only",
    "raftkv_core.node.join": "raftkv_server.node.join",
    "raftkv_core.node.leading": "raftkv_server.node.writes.leader_tasks",
    "raftkv_core.node.machine": "raftkv_server.node.machine",
    "raftkv_core.node.names": "raftkv_server.node.users",
    "raftkv_core.node.outgoing": "raftkv_server.node.storage.snapshot_sender",
    "raftkv_core.node.proposer": "raftkv_server.node.writes.proposer",
    "raftkv_core.node.revisions": "raftkv_server.node.storage.revisions",
    "raftkv_core.node.runtime": "raftkv_server.node.runtime",
    "raftkv_core.node.sealing": "raftkv_server.node.writes.sealing",
    "raftkv_core.node.server": "raftkv_server.node.server",
    "raftkv_core.node.space": "raftkv_server.node.storage.space",
    "raftkv_core.node.status": "raftkv_server.node.status",
    "raftkv_core.node.store": "raftkv_server.node.store",
    "raftkv_core.node.stream_file": "raftkv_server.node.storage.snapshot_file",
    "raftkv_core.node.watched": "raftkv_server.node.reads.watch_registry",
    "raftkv_core.node_socket": "raftkv_server.ipc",
    "raftkv_core.node_socket.acknowledged": "raftkv_server.ipc.acknowledged",
    "raftkv_core.node_socket.calls": "raftkv_server.ipc.calls",
    "raftkv_core.node_socket.client": "raftkv_server.ipc.client",
    "raftkv_core.node_socket.frames": "raftkv_server.ipc.frames",
    "raftkv_core.node_socket.incoming": "raftkv_server.ipc.incoming",
    "raftkv_core.node_socket.messages": "raftkv_server.ipc.messages",
    "raftkv_core.observability": "raftkv_server.process.observability",
    "raftkv_core.offline": "raftkv_server.cli.offline",
    "raftkv_core.offline.migration": "raftkv_server.cli.offline.migration",
    "raftkv_core.offline.parts": "raftkv_server.cli.offline.parts",
    "raftkv_core.offline.recovery": "raftkv_server.cli.offline.recovery",
    "raftkv_core.pauses": "raftkv_server._util.gc_tuning",
    "raftkv_core.plugin_files": "raftkv_core.registry.files",
    "raftkv_core.plugin_loading": "raftkv_core.registry.loading",
    "raftkv_core.processes": "raftkv_server.process",
    "raftkv_core.processes.addresses": "raftkv_server.process.addresses",
    "raftkv_core.processes.children": "raftkv_server.process.children",
    "raftkv_core.processes.launch": "raftkv_server.process.launch",
    "raftkv_core.processes.lines": "raftkv_server.process.log_format",
    "raftkv_core.processes.signals": "raftkv_server.process.signals",
    "raftkv_core.processes.stalls": "raftkv_server.process.stalls",
    "raftkv_core.processes.supervisor": "raftkv_server.process.supervisor",
    "raftkv_core.processes.unread": "raftkv_server.process.nonblocking_stderr",
    "raftkv_core.progress": "raftkv_server.cli.terminal",
    "raftkv_core.python_build": "raftkv_server.process.python_build",
    "raftkv_core.reading": "raftkv_server.reads",
    "raftkv_core.reading.feed": "raftkv_server.reads.feed",
    "raftkv_core.reading.ranges": "raftkv_server.reads.ranges",
    "raftkv_core.reading.reading": "raftkv_server.reads.scheduler",
    "raftkv_core.reading.slow_reads": "raftkv_server.reads.slow_reads",
    "raftkv_core.reading.store": "raftkv_server.reads.store",
    "raftkv_core.reading.survivors": "raftkv_server.fsm.storage.reads",
    "raftkv_core.reading.watch": "raftkv_server.reads.revision_notifier",
    "raftkv_core.rights": "raftkv_server.auth",
    "raftkv_core.rights.access": "raftkv_server.auth.access",
    "raftkv_core.rights.administration": "raftkv_server.auth.administration",
    "raftkv_core.rights.callers": "raftkv_server.auth.callers",
    "raftkv_core.rights.following": "raftkv_server.auth.user_cache",
    "raftkv_core.rights.guards": "raftkv_server._util.guards",
    "raftkv_core.rights.limited": "raftkv_server.auth.limited",
    "raftkv_core.rights.needs": "raftkv_server.auth.required_rights",
    "raftkv_core.rights.token_files": "raftkv_server.auth.token_files",
    "raftkv_core.schema": "raftkv_core._util.schema",
    "raftkv_core.serving": "raftkv_server.frontend",
    "raftkv_core.serving.__main__": "raftkv_server.frontend.__main__",
    "raftkv_core.serving.failures": "raftkv_server.frontend.failures",
    "raftkv_core.serving.settings": "raftkv_server.frontend.settings",
    "raftkv_core.serving.shared": "raftkv_server.frontend.shared_metrics",
    "raftkv_core.serving.sockets": "raftkv_server.frontend.sockets",
    "raftkv_core.serving.streams": "raftkv_server.frontend.streams",
    "raftkv_core.serving.tokens": "raftkv_server.auth.token_files raftkv_server.auth.user_cache",
    "raftkv_core.serving.workers": "raftkv_server.frontend.processes",
    "raftkv_core.standstill": "raftkv_server._util.pause_detector",
    "raftkv_core.suggest": "raftkv_core._util.suggest",
    "raftkv_core.testing": "raftkv_testing",
    "raftkv_core.testing.clock": "raftkv_testing.simulation.clock",
    "raftkv_core.testing.consensus": "raftkv_testing.consensus",
    "raftkv_core.testing.consensus_basics": "raftkv_testing.consensus.basics",
    "raftkv_core.testing.consensus_cluster": "raftkv_testing.consensus.cluster",
    "raftkv_core.testing.consensus_durability": "raftkv_testing.consensus.durability",
    "raftkv_core.testing.consensus_faults": "raftkv_testing.consensus.faults",
    "raftkv_core.testing.consensus_kit": "raftkv_testing.consensus.kit",
    "raftkv_core.testing.consensus_logs": "raftkv_testing.consensus.logs",
    "raftkv_core.testing.consensus_membership": "raftkv_testing.consensus.membership",
    "raftkv_core.testing.consensus_reads": "raftkv_testing.consensus.reads",
    "raftkv_core.testing.consensus_replication": "raftkv_testing.consensus.replication",
    "raftkv_core.testing.context": "raftkv_testing.simulation.context",
    "raftkv_core.testing.deployment": "raftkv_testing.deployment",
    "raftkv_core.testing.disk": "raftkv_testing.simulation.disk",
    "raftkv_core.testing.executor": "raftkv_testing.simulation.executor",
    "raftkv_core.testing.fixtures": "raftkv_testing.fixtures",
    "raftkv_core.testing.holders": "raftkv_testing.namespaces",
    "raftkv_core.testing.keeper": "raftkv_testing.supervisor",
    "raftkv_core.testing.linearizability": "raftkv_testing.linearizability",
    "raftkv_core.testing.log": "raftkv_testing.simulation.log",
    "raftkv_core.testing.machine_store": "raftkv_testing.machine_store",
    "raftkv_core.testing.mounts": "raftkv_testing.mounts",
    "raftkv_core.testing.namespaces": "raftkv_testing.namespaces",
    "raftkv_core.testing.network": "raftkv_testing.simulation.network",
    "raftkv_core.testing.plugin": "raftkv_testing.plugin",
    "raftkv_core.testing.ports": "raftkv_testing.ports",
    "raftkv_core.testing.processes": "raftkv_testing.processes",
    "raftkv_core.testing.real_context": "raftkv_testing.real_context",
    "raftkv_core.testing.recording": "raftkv_testing.consensus.recording",
    "raftkv_core.testing.registry": "raftkv_testing.registry",
    "raftkv_core.testing.simulated_storage": "raftkv_testing.simulation.storage",
    "raftkv_core.testing.storage": "raftkv_testing.storage",
    "raftkv_core.testing.storage_basics": "raftkv_testing.storage.basics",
    "raftkv_core.testing.storage_child": "raftkv_testing.storage_child.roles",
    "raftkv_core.testing.storage_crashes": "raftkv_testing.storage_child.crashes",
    "raftkv_core.testing.storage_durable": "raftkv_testing.storage.durable",
    "raftkv_core.testing.storage_filters": "raftkv_testing.storage_child.filters",
    "raftkv_core.testing.storage_kit": "raftkv_testing.storage.kit",
    "raftkv_core.testing.storage_model": "raftkv_testing.storage.model",
    "raftkv_core.testing.storage_processes": "raftkv_testing.storage.processes",
    "raftkv_core.testing.storage_restores": "raftkv_testing.storage.restores",
    "raftkv_core.testing.storage_snapshots": "raftkv_testing.storage.snapshots",
    "raftkv_core.testing.storage_steps": "raftkv_testing.storage_child.steps",
    "raftkv_core.testing.store": "raftkv_testing.local_cluster",
    "raftkv_core.testing.transport": "raftkv_testing.transport",
    "raftkv_core.testing.transport_client": "raftkv_testing.transport_client",
    "raftkv_core.testing.transport_connections": "raftkv_testing.transport.connections",
    "raftkv_core.testing.transport_failures": "raftkv_testing.transport.failures",
    "raftkv_core.testing.transport_host": "raftkv_testing.transport.host",
    "raftkv_core.testing.transport_kit": "raftkv_testing.transport.kit",
    "raftkv_core.testing.transport_life": "raftkv_testing.transport.lifecycle",
    "raftkv_core.testing.transport_limits": "raftkv_testing.transport.limits",
    "raftkv_core.testing.transport_node": "raftkv_testing.transport.node",
    "raftkv_core.testing.transport_requests": "raftkv_testing.transport.requests",
    "raftkv_core.testing.transport_sockets": "raftkv_testing.transport.sockets",
    "raftkv_core.testing.transport_watches": "raftkv_testing.transport.watches",
    "raftkv_core.testing.verify": "raftkv_testing.verify",
    "raftkv_core.testing.virtual": "raftkv_testing.simulation.virtual",
    "raftkv_core.text_files": "raftkv_core._util.text_files",
    "raftkv_core.worker": "raftkv_server.frontend.worker",
    "raftkv_storage_lmdb.engine": "raftkv_storage_lmdb.lmdb_storage",
    "raftkv_storage_lmdb.store": "raftkv_storage_lmdb.database",
    "raftkv_transport_etcd.calls.coding": "raftkv_transport_etcd.calls.routes",
    "raftkv_transport_etcd.calls.documents": "raftkv_transport_etcd.calls.json_mapping",
    "raftkv_transport_etcd.services.claims": "raftkv_transport_etcd.services.locks",
    "raftkv_transport_etcd.services.followers": "raftkv_transport_etcd.services.watch_groups",
    "raftkv_transport_etcd.services.kinds": "raftkv_transport_etcd.services.rpc_types",
    "raftkv_transport_etcd.serving.accepting": "raftkv_server.frontend.accepting",
    "raftkv_transport_http_falcon.api.callers": "raftkv_transport_http_falcon.api.users",
    "raftkv_transport_http_falcon.api.claims": "raftkv_transport_http_falcon.api.locks",
    "raftkv_transport_http_falcon.api.gate": "raftkv_transport_http_falcon.api.access_control",
    "raftkv_transport_http_falcon.api.load": "raftkv_transport_http_falcon.api.bulk_import",
    "raftkv_transport_http_falcon.api.members": "raftkv_transport_http_falcon.api.cluster",
    "raftkv_transport_http_falcon.api.operations": "raftkv_transport_http_falcon.api.monitoring",
    "raftkv_transport_http_falcon.api.settings": "raftkv_transport_http_falcon.api.cluster",
    "raftkv_transport_http_falcon.api.shapes": "raftkv_transport_http_falcon.api.schemas",
    "raftkv_transport_http_falcon.connections.common": "raftkv_transport_http_falcon.connections.worker_state",
    "raftkv_transport_http_falcon.connections.handshake": "raftkv_server.frontend.accepting",
    "raftkv_transport_http_falcon.connections.hub": "raftkv_transport_http_falcon.connections.manager",
    "raftkv_transport_http_falcon.connections.inflow": "raftkv_transport_http_falcon.connections.streamed_body",
    "raftkv_transport_http_falcon.connections.tls_failures": "raftkv_server.frontend.tls_failures",
    "raftkv_transport_http_falcon.connections.unread": "raftkv_server.frontend.unread",
    "raftkv_transport_http_falcon.first_version": "raftkv_transport_http_falcon.legacy",
    "raftkv_transport_http_falcon.first_version.keys": "raftkv_transport_http_falcon.legacy.keys",
    "raftkv_transport_http_falcon.first_version.management": "raftkv_transport_http_falcon.legacy.management",
    "raftkv_transport_http_falcon.first_version.members": "raftkv_transport_http_falcon.legacy.management",
    "raftkv_transport_http_falcon.membership": "raftkv_transport_http_falcon.api.cluster",
    "raftkv_transport_http_falcon.serving.added": "raftkv_transport_http_falcon.serving.plugin_routes",
}
"""The new path of each old one; several for a module that was split."""

RENAMED: dict[str, dict[str, str]] = {
    "raftkv_core.testing.store": {"Store": "LocalCluster"},
    "raftkv_core.claims": {"Who": "HolderInfo"},
    "raftkv_core.claims.layout": {"Who": "HolderInfo"},
    "raftkv_core.rights": {"Door": "Authenticator"},
    "raftkv_core.rights.access": {"Door": "Authenticator"},
    "raftkv_core.serving": {"carried_out": "raise_for_status", "told": "to_request_error"},
    "raftkv_core.serving.failures": {"told": "to_request_error"},
}
"""By old path: the new name of each public name that changed with its module."""

_PYTEST_PLUGIN = "raftkv_core.testing.plugin"


class Finder:
    """Finds and loads the old paths, from `sys.meta_path`."""

    def find_spec(self, name: str, _path: object = None, _target: object = None) -> ModuleSpec | None:
        if name not in MOVED:
            return None
        is_package = any(old.startswith(f"{name}.") for old in MOVED)
        return ModuleSpec(name, self, is_package=is_package)  # type: ignore[arg-type]  # importing Loader is slow

    def create_module(self, _spec: ModuleSpec) -> None:
        """Let Python make the module."""

    def exec_module(self, module: ModuleType) -> None:
        old = module.__name__
        homes = [import_module(new) for new in MOVED[old].split()]
        renamed = RENAMED.get(old, {})
        if old == _PYTEST_PLUGIN:  # pytest refuses one module under two names, so this one loads the other
            vars(module)["pytest_plugins"] = [MOVED[old]]
        elif len(homes) == 1 and not hasattr(module, "__path__") and not renamed:
            sys.modules[old] = homes[0]  # a thread that waits for this import still gets the stand-in
        elif len(homes) > 1:  # pluggy finds no hooks through `__getattr__`
            vars(module).update(item for home in homes for item in vars(home).items() if item[0][0] != "_")
        else:
            vars(module)["__dir__"] = lambda: sorted({*renamed, *(name for home in homes for name in dir(home))})

        def find(name: str) -> object:
            if f"{old}.{name}" in MOVED:
                return import_module(f"{old}.{name}")
            if name == "__all__":
                old_names = {new: old_name for old_name, new in renamed.items()}
                return [old_names.get(each, each) for home in homes for each in getattr(home, name, ())]
            new = renamed.get(name, name)
            for home in homes:
                if name != "__path__" and hasattr(home, new):
                    return getattr(home, new)
            raise AttributeError(f"module {old!r} has no attribute {name!r}")

        vars(module)["__getattr__"] = find

    def get_code(self, name: str) -> CodeType:
        """Serve `python -m` with an old path."""
        run = f"import runpy; runpy.run_module({MOVED[name]!r}, run_name='__main__', alter_sys=True)"
        return compile(run, name, "exec")
