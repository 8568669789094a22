"""The client commands, such as `raftkv get`. They ship with both the client and the server, and need typer.

This module lists them and imports none of them: the server's `raftkv` reads the list at every start.
"""

from __future__ import annotations

from typing import Final

__all__ = ["COMMANDS"]

COMMANDS: Final = tuple(
    (name, f"{__name__}.{load}", summary)
    for name, load, summary in (
        ("get", "keys:get", "Print the value of a key."),
        ("put", "keys:put", "Set a key."),
        ("delete", "delete:delete", "Remove a key, or many."),
        ("incr", "keys:incr", "Add to the number in a key."),
        ("txn", "keys:txn", "Change several keys at once, if conditions hold."),
        ("ls", "ls:ls", "List keys."),
        ("history", "history:history", "List the kept versions of a key."),
        ("revert", "history:revert", "Bring keys back to an older state."),
        ("watch", "watch:watch", "Print changes, or run a command for each."),
        ("lock", "hold:lock", "Run a command on one machine at a time."),
        ("elect", "hold:elect", "Run a command on one machine, and on another if that one fails."),
        ("lease", "lease:lease", "Keep a key while a command runs."),
        ("export", "bulk:export_keys", "Print keys and values as NDJSON, or in another format."),
        ("import", "bulk:import_keys", "Set many keys from a file."),
        ("status", "status:status", "Show the cluster: members, lag, releases, alarms."),
        ("doctor", "doctor:doctor", "Check every member, and say what to do."),
        ("members", "member_commands:app", "Show the members of a cluster, and change them."),
        ("settings", "settings:settings", "Show the replicated settings, or change them."),
        ("compact", "compact:compact", "Drop old and deleted values from the history."),
        ("finish-upgrade", "upgrade:finish_upgrade", "Turn on what needs the newest disk format."),
        ("token", "tokens:app", "Give callers names, rights and tokens."),
    )
)
"""Each command's name, the function to import, and a one-line summary."""
