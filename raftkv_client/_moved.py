"""Keeps the modules of earlier releases importable under their old paths, as the same objects."""

from __future__ import annotations

import sys
from importlib import import_module
from importlib.machinery import ModuleSpec
from types import ModuleType

__all__ = ["MOVED", "Finder"]

_BY_PACKAGE = {
    ("raftkv_client", "raftkv_client"): "blocks=context_managers ownership=lock_ownership",
    ("raftkv_client", "raftkv_client.connections"): """
        addresses=happy_eyeballs async_pool attempts=retry_loop diagnosis=wrong_url_diagnosis nodes places=semaphore
        sockets=blocking_pool transfers=streamed_bodies turns=idempotency wire=http_codec""",
    ("raftkv_client", "raftkv_client.steps"): """
        batches=pagination bulk following=view_sync history holding=leases keeping=keepalive operations""",
    ("raftkv_client.background", "raftkv_client.background"): "abandoned=abandoned_locks",
    ("raftkv_client.cli", "raftkv_client.cli"): """
        asking=connection_options backups=backup_reader_loading difference=confirm_changes past=point_in_time""",
    ("raftkv_client.cli", "raftkv_client.cli.cluster"): """
        compact doctor member_commands=members rules=permission_patterns settings status surveying=member_statuses
        tokens upgrade""",
    ("raftkv_client.cli", "raftkv_client.cli.keyspace"): """
        bulk=import_export delete history keys ls streaming=ndjson_streams syncing watch""",
    ("raftkv_client.cli", "raftkv_client.cli.locks"): "hold lease reaper running=child_process",
    ("raftkv_client.cli.cluster", "raftkv_client.cli.cluster"): """
        administration=auth_options folder_remedies=doctor_remedies newcomer=join_progress rules=permission_patterns
        surveying=member_statuses""",
    ("raftkv_client.cli.formats", "raftkv_client.cli.formats"): "contents=shared_types",
    ("raftkv_client.cli.keyspace", "raftkv_client.cli.keyspace"): """
        bulk=import_export from_etcd=etcd_json_import preview=dry_run streaming=ndjson_streams""",
    ("raftkv_client.cli.locks", "raftkv_client.cli.locks"): "jobs=list_scheduled_jobs running=child_process",
    ("raftkv_client.connections", "raftkv_client.connections"): """
        addresses=happy_eyeballs attempts=retry_loop deadlines=server_deadlines diagnosis=wrong_url_diagnosis
        overdue=hedging routes=address_failover sockets=blocking_pool transfers=streamed_bodies wire=http_codec""",
    ("raftkv_client.contrib", "raftkv_client.contrib"): """
        job_records=job_record_parsing job_runs=apscheduler_due_jobs job_timetable=apscheduler_queue
        typed_document=nested_settings""",
    ("raftkv_client.health", "raftkv_client.health"): """
        backups=backup_progress copies=snapshot_transfers older_releases=legacy_alarms reported=node_findings
        shared_options=config_drift survey=models""",
    ("raftkv_client.steps", "raftkv_client.steps"): "batches=pagination mirror=view_sync",
}
"""Maps (old package, new package) to the modules that moved, each as `name` or `old_name=new_name`."""

MOVED = {
    f"{old}.{names.partition('=')[0]}": f"{new}.{names.rpartition('=')[2]}"
    for (old, new), modules in _BY_PACKAGE.items()
    for names in modules.split()
}
"""Maps each old module path to its current path."""


class Finder:
    """An import hook on `sys.meta_path` that resolves old module paths to the moved modules."""

    def find_spec(self, name: str, _path: object = None, _target: object = None) -> ModuleSpec | None:
        return ModuleSpec(name, self) if name in MOVED else None  # type: ignore[arg-type]  # importing Loader is slow

    def create_module(self, _spec: ModuleSpec) -> None:
        """Return None, so that Python creates the module in the default way."""

    def exec_module(self, module: ModuleType) -> None:
        home = sys.modules[module.__name__] = import_module(MOVED[module.__name__])
        # A thread that waited for this import still gets the placeholder module, so forward its attributes.
        vars(module)["__getattr__"] = lambda name: getattr(home, name)
