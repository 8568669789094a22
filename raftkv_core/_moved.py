"""Keeps the modules of earlier releases importable under their old paths. RaftKV itself does not use these paths.

An old module is the same object as the new one. An old package, or a module that was split or has renamed names, is a
proxy module that looks each name up in the new modules. A plugin with old paths imports `raftkv_core` in its
`__init__`.
"""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import CodeType, ModuleType

__all__ = ["MOVED", "Finder"]

_BY_PACKAGE = {
    ("raftkv_auth_jwt", "raftkv_auth_jwt"): "keys=public_keys sources=key_sources",
    ("raftkv_backup", "raftkv_backup"): """
        address=target_address api=cli_operations bucket=s3_options connection=async_target epochs=series_listing
        leader=backup_loop live=verify_and_revert outage=outage_marker tasks=task_group unreadable=undecryptable""",
    ("raftkv_check_schema", "raftkv_check_schema"): "models=pydantic_to_json_schema validator=subprocess_client",
    ("raftkv_consensus_pysyncobj", "raftkv_consensus_pysyncobj"): """
        beginning=bootstrap changes=confchange clones=clone_detection follower=follower_progress
        forwards=proposal_forwarding greeting=handshake guard=replication marks=rollback_detection node=shared_state
        pace=catch_up_throttle raft=raft_state rounds=heartbeat_rounds statuses=peer_status throttle=catch_up_throttle
        trial=dry_run wire=peer_transport""",
    ("raftkv_consensus_sidecar_grpc", "raftkv_consensus_sidecar_grpc"): """
        boundary=fsm_service configuration=sidecar_config_writer first_version=legacy_api fork=grpc_fork_support
        frames=frame_socket gathering=apply_batching keeper=supervisor life=session program=binary
        snapshot_chunks=snapshot_transfer sockets=listen_addresses translate=proto_conversion trial=dry_run""",
    ("raftkv_core", "raftkv_core"): "following=resumable_watch",
    ("raftkv_core", "raftkv_core._util"): "files schema suggest text_files",
    ("raftkv_core", "raftkv_core.config"): "cluster_secret",
    ("raftkv_core", "raftkv_core.registry"): "plugin_files=single_file_plugins plugin_loading=loading",
    ("raftkv_core", "raftkv_server"): """
        builtin=cli claims=locks cli directories=process log=wal machine=fsm node node_socket=ipc processes=process
        reading=reads rights=auth serving=frontend""",
    ("raftkv_core", "raftkv_server._util"): "deadlines pauses=gc_tuning standstill=pause_detector",
    ("raftkv_core", "raftkv_server.cli"): "offline progress=terminal",
    ("raftkv_core", "raftkv_server.frontend"): "listening=listener_settings worker",
    ("raftkv_core", "raftkv_server.process"): """
        commit=build_info join_credentials observability=structured_logging python_build""",
    ("raftkv_core.builtin", "raftkv_consensus_solo"): "solo=solo_consensus",
    ("raftkv_core.builtin", "raftkv_storage_memory"): "memory=memory_storage memory_tables=tables sorted_keys",
    ("raftkv_core.claims", "raftkv_server.locks"): "claims layout waiting",
    ("raftkv_core.cli", "raftkv_ops.up"): """
        _up_figures=write_rate_and_digests _up_layout=layout _up_member=member _up_ports=ports
        _up_status=status_polling _up_view=view up=command""",
    ("raftkv_core.cli", "raftkv_server.cli"): """
        __main__ _confirming=terminal backup config errors lazy migrate plugins recover root seal serve version""",
    ("raftkv_core.commands", "raftkv_core.commands"): """
        arguments=argument_validation operations=opcodes records=row_encoding rules=key_permissions""",
    ("raftkv_core.commands.typed", "raftkv_core.commands.typed"): "moves=migration",
    ("raftkv_core.config", "raftkv_server.cli"): "text=config_rendering",
    ("raftkv_core.directories", "raftkv_server.process"): "datadir socketdir temporary=writable_temp_dirs",
    ("raftkv_core.interfaces", "raftkv_core.interfaces"): "plumbing=low_level_store",
    ("raftkv_core.log", "raftkv_server.wal"): """
        contents=memory_index disk format log opening pointer=pointer_file recovery reserve segments writer""",
    ("raftkv_core.machine", "raftkv_core"): "commands",
    ("raftkv_core.machine", "raftkv_core.commands"): """
        arguments=argument_validation authors=principal decode drawing=lease_ids entries operations=opcodes
        records=row_encoding rules=key_permissions settings=cluster_settings turns=sequence_numbers
        wording=safe_repr""",
    ("raftkv_core.machine", "raftkv_server.fsm"): """
        apply leases names=users released=format_1 remembered=idempotency state""",
    ("raftkv_core.machine", "raftkv_server.fsm.keys"): """
        comparing=range_txn counting=counters puts=put_fast_path together=bulk_put wide=range_txn""",
    ("raftkv_core.machine", "raftkv_server.fsm.snapshots"): """
        histories=new_epoch labels=backup_timestamps stream=snapshot""",
    ("raftkv_core.machine", "raftkv_server.fsm.storage"): """
        buffer gaps=empty_range_cache history=compaction meta reads recount side_rows=aux_rows""",
    ("raftkv_core.node", "raftkv_server.node"): """
        __main__ assembly audit environment=engine_dependencies faults=plugin_errors join machine=fsm_adapter
        names=user_distribution runtime server=ipc_server status store=in_process_store""",
    ("raftkv_core.node", "raftkv_server.node.reads"): """
        barrier catching_up=catch_up_check early=watch_fast_path watched=watch_registry""",
    ("raftkv_core.node", "raftkv_server.node.storage"): """
        checks=log_consistency committer copies=backup digest_check full=disk_full_engine outgoing=snapshot_sender
        revisions=restore_clock_check space stream_file=non_durable_storage""",
    ("raftkv_core.node", "raftkv_server.node.writes"): """
        admission advertising=client_urls batches formats=format_gate leading=leader_tasks proposer sealing""",
    ("raftkv_core.node", "raftkv_server.process"): "children",
    ("raftkv_core.node_socket", "raftkv_server.ipc"): """
        acknowledged=acknowledged_index calls client frames incoming=snapshot_stream messages""",
    ("raftkv_core.offline", "raftkv_server.cli.offline"): "migration=engine_migration parts=stopped_node recovery",
    ("raftkv_core.processes", "raftkv_server.process"): """
        addresses=address_wait children launch=launch_commands lines=log_format signals stalls=disk_stalls supervisor
        unread=nonblocking_stderr""",
    ("raftkv_core.reading", "raftkv_server.fsm.storage"): "survivors=reads",
    ("raftkv_core.reading", "raftkv_server.reads"): """
        feed=watch_feed ranges=watch_range_index reading=scheduler slow_reads store watch=revision_notifier""",
    ("raftkv_core.registry", "raftkv_core.registry"): "files=single_file_plugins",
    ("raftkv_core.rights", "raftkv_server._util"): "guards=watch_guards",
    ("raftkv_core.rights", "raftkv_server.auth"): """
        access=authenticator administration callers=caller_permissions following=user_cache limited=authorized_store
        needs=required_permissions token_files""",
    ("raftkv_core.serving", "raftkv_server.frontend"): """
        __main__ failures=error_mapping settings shared=shared_metrics sockets streams=stream_transport
        workers=processes""",
    ("raftkv_core.testing", "raftkv_testing"): """
        consensus deployment fixtures holders=namespaces keeper=supervisor linearizability
        machine_store=in_memory_store mounts namespaces plugin ports processes real_context=real_consensus_context
        registry storage store=local_cluster transport transport_client verify""",
    ("raftkv_core.testing", "raftkv_testing.consensus"): """
        consensus_basics=basics consensus_cluster=cluster consensus_durability=durability consensus_faults=faults
        consensus_kit=kit consensus_logs=log_store_mismatch consensus_membership=membership consensus_reads=reads
        consensus_replication=replication recording=recording_fsm""",
    ("raftkv_core.testing", "raftkv_testing.simulation"): """
        clock context disk executor log network simulated_storage=storage virtual""",
    ("raftkv_core.testing", "raftkv_testing.storage"): """
        storage_basics=basics storage_durable=durable storage_kit=kit storage_model=model storage_processes=processes
        storage_restores=restores storage_snapshots=snapshots""",
    ("raftkv_core.testing", "raftkv_testing.storage_child"): """
        storage_child=roles storage_crashes=crashes storage_filters=seccomp storage_steps=kill_points""",
    ("raftkv_core.testing", "raftkv_testing.transport"): """
        transport_connections=connections transport_failures=failures transport_host=runner transport_kit=kit
        transport_life=lifecycle transport_limits=limits transport_node=fake_node transport_requests=requests
        transport_sockets=sockets transport_watches=watches""",
    ("raftkv_ops", "raftkv_ops"): "begin=bootstrap",
    ("raftkv_ops.begin", "raftkv_ops.bootstrap"): "command",
    ("raftkv_ops.chart", "raftkv_ops.chart"): "api=kubernetes_client beginning=bootstrap_job",
    ("raftkv_ops.deploy", "raftkv_ops.deploy"): """
        adoption=manual_edits differences=config_diff secret_history=stale_secrets take_over=site_failover""",
    ("raftkv_ops.init", "raftkv_ops.init"): """
        begin=new_cluster changes=existing_cluster cluster=cluster_directory draft=staged_files hosts=host_names
        machines=machine_files options=toml_editing rotation=backup_key_rotation sharing=shared_config
        signing=ca_loading steps=action_helpers""",
    ("raftkv_ops.local", "raftkv_ops.local"): """
        folder=store_layout handshake=server_connection host=in_process_host memory_lock=memory_store_lock
        session=keepalive_session""",
    ("raftkv_ops.up", "raftkv_ops.up"): "metrics=write_rate_and_digests status=status_polling",
    ("raftkv_server._util", "raftkv_server._util"): """
        guards=watch_guards renamed=renamed_arguments resolved=resolved_config""",
    ("raftkv_server.auth", "raftkv_server.auth"): """
        access=authenticator callers=caller_permissions checks=write_checks exchange=token_exchange
        limited=authorized_store required_rights=required_permissions sign_ins=plugin_runner tokens=token_format
        waiting_sign_in=async_sign_in""",
    ("raftkv_server.backups", "raftkv_server.backups"): """
        building=offline_builder follower=incremental loose_rows=meta_rows records=key_reader
        scratch=external_sort""",
    ("raftkv_server.cli", "raftkv_ops"): "backup_source init up",
    ("raftkv_server.cli", "raftkv_server.cli"): "config_text=config_rendering download=backup_download",
    ("raftkv_server.cli.init", "raftkv_ops.init"): """
        backups begin=new_cluster certificates changes=existing_cluster cluster=cluster_directory command
        hosts=host_names kubernetes machines=machine_files restore signing=ca_loading steps=action_helpers
        templates""",
    ("raftkv_server.cli.offline", "raftkv_server.cli.offline"): """
        migration=engine_migration parts=stopped_node salvaging=salvage""",
    ("raftkv_server.cli.up", "raftkv_ops.up"): """
        command layout member metrics=write_rate_and_digests ports status=status_polling view""",
    ("raftkv_server.frontend", "raftkv_server.frontend"): """
        check_rules=write_check_rules failures=error_mapping flow=flow_control held_files=credential_file_cache
        shares=connection_fairness streams=stream_transport tcp=tcp_state unread=send_buffer_limit
        upgrades=http_upgrade""",
    ("raftkv_server.fsm", "raftkv_server.fsm"): "parts=parsed_command sizes=size_limits times=revision_times",
    ("raftkv_server.fsm.keys", "raftkv_server.fsm.keys"): "puts=put_fast_path query=read_only_txn wide=range_txn",
    ("raftkv_server.fsm.snapshots", "raftkv_server.fsm.snapshots"): """
        epochs=new_epoch increment_pages=incremental_backup_pages increments=incremental_backup_format
        labels=backup_timestamps unversioned=unversioned_rows""",
    ("raftkv_server.fsm.storage", "raftkv_server.fsm.storage"): """
        census=corruption_report columns=columnar_results counts=range_counts usage=prefix_usage""",
    ("raftkv_server.ipc", "raftkv_server.ipc"): "acknowledged=acknowledged_index incoming=snapshot_stream",
    ("raftkv_server.node", "raftkv_server.node"): """
        catch_up=catch_up_monitor closed_time=offline_lease_clock damage=corruption environment=engine_dependencies
        faults=plugin_errors history_reach=history_window_report machine=fsm_adapter quotas=quota_upkeep
        server=ipc_server shared_options=config_checksums store=in_process_store survey=status_exchange
        users=user_distribution""",
    ("raftkv_server.node.assembly", "raftkv_server.node.assembly"): "environment=dependencies",
    ("raftkv_server.node.damage", "raftkv_server.node.corruption"): """
        bad_rows copies=peer_rpc crashes=crash_detection files=repair_files repair scrubber
        stand_in=placeholder_fsm triage=failure_triage write_gate""",
    ("raftkv_server.node.reads", "raftkv_server.node.reads"): "lag=catch_up_check",
    ("raftkv_server.node.storage", "raftkv_server.node.storage"): """
        checks=log_consistency incoming_copy=incoming_snapshot_monitor notes_file=consensus_metadata
        read_only=disk_full_engine revisions=restore_clock_check snapshot_file=non_durable_storage""",
    ("raftkv_server.node.writes", "raftkv_server.node.writes"): """
        advertising=client_urls costly=txn_throttle formats=format_gate own_commands=internal_commands
        recall=idempotency_lookup revokes=revoke_format_gate size_gate=size_limit_upgrade
        timekeeper=revision_times""",
    ("raftkv_server.process", "raftkv_server.process"): """
        activity=cpu_io_activity addresses=address_wait incidents=error_forwarding
        installation=package_change_detection launch=launch_commands observability=structured_logging
        owners=file_ownership stalls=disk_stalls temporary=writable_temp_dirs""",
    ("raftkv_server.rates", "raftkv_server.rates"): """
        allowance=worker_credit ledger=token_buckets meter=usage_reporter tally=prefix_usage top=top_response
        waivers=exemptions""",
    ("raftkv_server.reads", "raftkv_server.reads"): """
        feed=watch_feed leader=leader_loss position=watch_position ranges=watch_range_index spans=changed_revisions
        status=status_fields""",
    ("raftkv_server.wal", "raftkv_server.wal"): "contents=memory_index pointer=pointer_file",
    ("raftkv_storage_lmdb", "raftkv_storage_lmdb"): """
        engine=lmdb_storage heads=btree_reader pieces=value_chunks store=database""",
    ("raftkv_testing", "raftkv_testing"): """
        machine_store=in_memory_store real_context=real_consensus_context redirection=store_isolation""",
    ("raftkv_testing.consensus", "raftkv_testing.consensus"): """
        copies=catch_up logs=log_store_mismatch recording=recording_fsm""",
    ("raftkv_testing.storage_child", "raftkv_testing.storage_child"): "filters=seccomp steps=kill_points",
    ("raftkv_testing.transport", "raftkv_testing.transport"): "host=runner node=fake_node",
    ("raftkv_transport_etcd", "raftkv_transport_etcd"): "failures=error_mapping moving=migration",
    ("raftkv_transport_etcd.calls", "raftkv_transport_etcd.calls"): """
        coding=rpc_dispatch delays=rate_limit_delay documents=json_mapping routes=rpc_dispatch""",
    ("raftkv_transport_etcd.connections", "raftkv_transport_etcd.connections"): "heads=headers",
    ("raftkv_transport_etcd.moving", "raftkv_transport_etcd.migration"): """
        bolt check=preflight command convert cut_over=cutover follower=mirror move parts=batching
        revisions=event_stream server=etcd_client snapshot users""",
    ("raftkv_transport_etcd.services", "raftkv_server.frontend"): "paging",
    ("raftkv_transport_etcd.services", "raftkv_transport_etcd.services"): """
        claims=locks_and_elections cluster=cluster_and_maintenance followers=watch_groups keys=kv_writes
        kinds=rpc_types locks=locks_and_elections move=migration_rpc node=response_header progress=watch_progress
        renewals=keepalive_batching rows=range_options selection=sorted_ranges short_bounds=long_range_bounds""",
    ("raftkv_transport_etcd.serving", "raftkv_server.frontend"): "accepting",
    ("raftkv_transport_http_falcon", "raftkv_transport_http_falcon"): "first_version=legacy",
    ("raftkv_transport_http_falcon", "raftkv_transport_http_falcon.api.management"): "membership=cluster",
    ("raftkv_transport_http_falcon.api", "raftkv_server.frontend"): "pages=paging",
    ("raftkv_transport_http_falcon.api", "raftkv_transport_http_falcon.api"): """
        access_control=auth_and_origin_checks description=route_decorators gate=auth_and_origin_checks
        service=handler_context""",
    ("raftkv_transport_http_falcon.api", "raftkv_transport_http_falcon.api.keyspace"): """
        bulk_import claims=locks counters export folders history kv leases listing=range_list_and_delete
        load=bulk_import lock_lists locks revert search transactions watch""",
    ("raftkv_transport_http_falcon.api", "raftkv_transport_http_falcon.api.management"): """
        callers=users cluster maintenance members=cluster monitoring operations=monitoring settings=cluster users""",
    ("raftkv_transport_http_falcon.api", "raftkv_transport_http_falcon.api.messages"): """
        answers=responses documents=request_bodies events=server_sent_events large=large_responses parameters ranges
        requests schemas shapes=schemas""",
    ("raftkv_transport_http_falcon.api.keyspace", "raftkv_transport_http_falcon.api.keyspace"): """
        listing=range_list_and_delete""",
    ("raftkv_transport_http_falcon.api.messages", "raftkv_transport_http_falcon.api.messages"): """
        answers=responses documents=request_bodies events=server_sent_events large=large_responses""",
    ("raftkv_transport_http_falcon.connections", "raftkv_server.frontend"): """
        handshake=accepting tls_failures unread=send_buffer_limit""",
    ("raftkv_transport_http_falcon.connections", "raftkv_transport_http_falcon.connections"): """
        common=worker_state hub=manager inflow=streamed_body""",
    ("raftkv_transport_http_falcon.first_version", "raftkv_transport_http_falcon.legacy"): """
        keys management members=management""",
    ("raftkv_transport_http_falcon.serving", "raftkv_transport_http_falcon.serving"): """
        added=plugin_routes falcon_loop=falcon_request_loop files=static_files sockets=socket_assignment
        succession=old_cluster_fencing""",
}
"""Maps (old package, new package) to the modules that moved, each as `name` or `old_name=new_name`."""

MOVED = {
    f"{old}.{names.partition('=')[0]}": f"{new}.{names.rpartition('=')[2]}"
    for (old, new), modules in _BY_PACKAGE.items()
    for names in modules.split()
} | {
    "raftkv_core.builtin.plugin": (
        "raftkv_server.cli.plugin raftkv_storage_memory.plugin raftkv_consensus_solo.plugin"
    ),
    "raftkv_core.serving.tokens": "raftkv_server.auth.token_files raftkv_server.auth.user_cache",
    "raftkv_core.testing": "raftkv_testing",
    "raftkv_server.node.preferred_leader": "raftkv_server.node.leadership_transfer",
}
"""Maps each old module path to its new path, or to several space-separated paths if the module was split."""

RENAMED: dict[str, dict[str, str]] = {
    "raftkv_core.testing.store": {"Store": "LocalCluster"},
    "raftkv_core.claims": {"Who": "HolderInfo"},
    "raftkv_core.claims.layout": {"Who": "HolderInfo"},
    "raftkv_core.rights": {"Door": "Authenticator"},
    "raftkv_core.rights.access": {"Door": "Authenticator"},
    "raftkv_core.serving": {"carried_out": "raise_for_status", "told": "to_request_error"},
    "raftkv_server.node.preferred_leader": {"PreferredLeader": "Leadership"},
    "raftkv_core.serving.failures": {"told": "to_request_error"},
}
"""Maps an old module path to the public names that were renamed in the move, as {old name: new name}."""

_PYTEST_PLUGIN = "raftkv_core.testing.plugin"


class Finder:
    """Import hook on `sys.meta_path` that resolves the module paths of earlier releases."""

    def find_spec(self, name: str, _path: object = None, _target: object = None) -> ModuleSpec | None:
        if name not in MOVED:
            return None
        is_package = any(old.startswith(f"{name}.") for old in MOVED)
        return ModuleSpec(name, self, is_package=is_package)  # type: ignore[arg-type]  # importing Loader is slow

    def create_module(self, _spec: ModuleSpec) -> None:
        """Use Python's default module creation."""

    def exec_module(self, module: ModuleType) -> None:
        """Make `module`, which is imported under an old path, an alias or a proxy of the modules that replace it."""
        old_path = module.__name__
        new_modules = [import_module(new_path) for new_path in MOVED[old_path].split()]
        renamed = RENAMED.get(old_path, {})
        was_split = len(new_modules) > 1
        is_package = hasattr(module, "__path__")
        if old_path == _PYTEST_PLUGIN:
            # pytest refuses to register one module under two names, so the old plugin loads the new one.
            vars(module)["pytest_plugins"] = [MOVED[old_path]]
        elif was_split:
            # pluggy would not find hooks through `__getattr__`.
            _copy_public_names(new_modules, module)
        elif is_package or renamed:
            vars(module)["__dir__"] = lambda: sorted({*renamed, *dir(new_modules[0])})
        else:
            sys.modules[old_path] = new_modules[0]

        # Even an alias needs this, because a thread that waits for this import still gets `module`.
        vars(module)["__getattr__"] = lambda name: _find_attribute(old_path, new_modules, name)

    def get_code(self, name: str) -> CodeType:
        """Return code that runs the new module, so that `python -m` works with an old path."""
        run = f"import runpy; runpy.run_module({MOVED[name]!r}, run_name='__main__', alter_sys=True)"
        return compile(run, name, "exec")


def _copy_public_names(sources: list[ModuleType], target: ModuleType) -> None:
    for source in sources:
        vars(target).update({name: value for name, value in vars(source).items() if name[0] != "_"})


def _find_attribute(old_path: str, new_modules: list[ModuleType], name: str) -> object:
    """Return the attribute `name` of the module that was at `old_path`, from the modules that replace it."""
    is_moved_submodule = f"{old_path}.{name}" in MOVED
    if is_moved_submodule:
        return import_module(f"{old_path}.{name}")

    new_name_by_old = RENAMED.get(old_path, {})
    if name == "__all__":
        old_name_by_new = {new: old for old, new in new_name_by_old.items()}
        exported = [each for module in new_modules for each in getattr(module, "__all__", ())]
        return [old_name_by_new.get(each, each) for each in exported]

    new_name = new_name_by_old.get(name, name)
    for module in new_modules:
        # With the new package's `__path__`, Python would import its submodules again under the old path.
        if name != "__path__" and hasattr(module, new_name):
            return getattr(module, new_name)
    raise AttributeError(f"module {old_path!r} has no attribute {name!r}")
