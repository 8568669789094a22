"""The command line, `raftkv`: one module per command or group, imported when the command runs.

Importing this package imports no command module, no plugin and no typer (tests check that), which keeps
`raftkv --help` and the commands that only supervise nodes fast. `cli/lazy.py` describes what a command's module must
provide, `cli/errors.py` the exit codes.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence

from raftkv_server.cli.errors import ExitCode, report

__all__ = ["main"]


def main(args: Sequence[str] | None = None) -> int:
    """Run `raftkv` with these arguments (the process's own by default) and return the exit code."""
    try:
        from raftkv_server.cli.root import run  # noqa: PLC0415 - the slowest import

        status = run(list(sys.argv[1:] if args is None else args))
    except KeyboardInterrupt:
        return ExitCode.INTERRUPTED
    except Exception as error:  # noqa: BLE001  (top level: report instead of a traceback)
        return report(error)
    return status if isinstance(status, int) else ExitCode.OK
