"""The client commands, such as `raftkv get`. They ship with both the client and the server, and need typer.

This module lists them and imports none of them: the server's `raftkv` reads the list at every start.
"""

from __future__ import annotations

from typing import Final

__all__ = ["COMMANDS", "GROUPS"]

_BY_GROUP: Final = {
    "Keys": (
        ("get", "keyspace.keys:get", "Print the value of a key."),
        ("put", "keyspace.keys:put", "Set a key."),
        ("ls", "keyspace.ls:ls", "List keys."),
        ("du", "keyspace.du:du", "Show keys and bytes by folder, with the quotas."),
        ("delete", "keyspace.delete:delete", "Remove a key, or many."),
        ("cp", "keyspace.copying:cp", "Copy a key or a folder."),
        ("mv", "keyspace.copying:mv", "Rename a key or a folder."),
        ("incr", "keyspace.keys:incr", "Add to the number in a key."),
        ("txn", "keyspace.keys:txn", "Change several keys at once, if conditions hold."),
        ("watch", "keyspace.watch:watch", "Print changes, or run a command for each."),
        ("run", "keyspace.run:run", "Run a command with keys as environment variables."),
    ),
    "History and files": (
        ("history", "keyspace.history:history", "List the kept versions of a key, or the changes of many."),
        ("revert", "keyspace.revert:revert", "Bring keys back to an older state."),
        ("import", "keyspace.import_export:import_keys", "Set many keys from a file."),
        ("export", "keyspace.import_export:export_keys", "Print keys and values as NDJSON, or in another format."),
    ),
    "Locks and leases": (
        ("lock", "locks.hold:lock", "Run a command on one machine at a time."),
        ("elect", "locks.hold:elect", "Run a command on one machine, with others standing by."),
        ("lease", "locks.lease:lease", "Keep a key while a command runs."),
        (
            "jobs",
            "locks.list_scheduled_jobs:jobs",
            "List scheduled jobs, with their last and next run and their leader.",
        ),
    ),
    "Cluster": (
        ("status", "cluster.status:status", "Show the cluster: members, lag, releases, alarms."),
        ("doctor", "cluster.doctor:doctor", "Check every member, and suggest remedies."),
        ("top", "cluster.top:top", "Show live what each caller uses."),
        ("token", "cluster.tokens:app", "Manage users, their permissions and tokens."),
        ("role", "cluster.roles:app", "Give the same permissions to several users."),
        ("quota", "cluster.quotas:app", "Limit the keys and bytes below a prefix."),
        ("members", "cluster.members:app", "Show the members of a cluster, and change them."),
        ("settings", "cluster.settings:settings", "Show the replicated settings, or change them."),
        ("compact", "cluster.compact:compact", "Drop old and deleted values from the history."),
        ("finish-upgrade", "cluster.upgrade:finish_upgrade", "Enable features of the newest disk format."),
    ),
}

COMMANDS: Final = tuple(
    (name, f"{__name__}.{load}", summary) for commands in _BY_GROUP.values() for name, load, summary in commands
)
"""Each command's name, the function to import, and a one-line summary."""
GROUPS: Final = {name: group for group, commands in _BY_GROUP.items() for name, _load, _summary in commands}
"""Each command's heading in `raftkv --help`."""
