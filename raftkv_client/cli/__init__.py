"""The client commands, such as `raftkv get`. They ship with both the client and the server, and need typer.

This module lists them and imports none of them: the server's `raftkv` reads the list at every start.
"""

from __future__ import annotations

from typing import Final

__all__ = ["COMMANDS", "GROUPS"]

_BY_GROUP: Final = {
    "Keys": (
        ("get", "keys:get", "Print the value of a key."),
        ("put", "keys:put", "Set a key."),
        ("ls", "ls:ls", "List keys."),
        ("delete", "delete:delete", "Remove a key, or many."),
        ("cp", "copying:cp", "Copy a key or a folder."),
        ("mv", "copying:mv", "Rename a key or a folder."),
        ("incr", "keys:incr", "Add to the number in a key."),
        ("txn", "keys:txn", "Change several keys at once, if conditions hold."),
        ("watch", "watch:watch", "Print changes, or run a command for each."),
    ),
    "History and files": (
        ("history", "history:history", "List the kept versions of a key, or the changes of many."),
        ("revert", "history:revert", "Bring keys back to an older state."),
        ("import", "bulk:import_keys", "Set many keys from a file."),
        ("export", "bulk:export_keys", "Print keys and values as NDJSON, or in another format."),
    ),
    "Locks and leases": (
        ("lock", "hold:lock", "Run a command on one machine at a time."),
        ("elect", "hold:elect", "Run a command on one machine, with others standing by."),
        ("lease", "lease:lease", "Keep a key while a command runs."),
    ),
    "Cluster": (
        ("status", "status:status", "Show the cluster: members, lag, releases, alarms."),
        ("doctor", "doctor:doctor", "Check every member, and say what to do."),
        ("token", "tokens:app", "Give callers names, rights and tokens."),
        ("members", "member_commands:app", "Show the members of a cluster, and change them."),
        ("settings", "settings:settings", "Show the replicated settings, or change them."),
        ("compact", "compact:compact", "Drop old and deleted values from the history."),
        ("finish-upgrade", "upgrade:finish_upgrade", "Turn on what needs the newest disk format."),
    ),
}

COMMANDS: Final = tuple(
    (name, f"{__name__}.{load}", summary) for commands in _BY_GROUP.values() for name, load, summary in commands
)
"""Each command's name, the function to import, and a one-line summary."""
GROUPS: Final = {name: group for group, commands in _BY_GROUP.items() for name, _load, _summary in commands}
"""Each command's heading in `raftkv --help`."""
