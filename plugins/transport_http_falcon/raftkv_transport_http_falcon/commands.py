"""The CLI commands that this plugin registers: those of `raftkv_client.cli`, which all call a node over HTTP.

To run one of these commands, `raftkv` reads the list from this module, so that it need not import anything else.
"""

from __future__ import annotations

import warnings

__all__ = ["COMMANDS", "GROUPS"]

try:
    from raftkv_client import cli
except ImportError:  # a node must start whichever client is installed beside it
    warnings.warn(
        "`raftkv get` and the other client commands are missing, because the installed raftkv-client is older than "
        "raftkv; upgrade or uninstall raftkv-client",
        stacklevel=1,
    )
    cli = None  # type: ignore[assignment]

_LOCAL = ("doctor", "members", "role", "settings", "status", "token")

COMMANDS = tuple(
    (name, f"{__package__}.local_commands:{name}" if name in _LOCAL else load, summary)
    for name, load, summary in getattr(cli, "COMMANDS", ())
)
GROUPS: dict[str, str] = getattr(cli, "GROUPS", {})  # the client of 0.1.3 has none
