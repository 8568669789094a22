"""The `raftkv` command, and the commands that run or maintain a node. Those of clients are in `raftkv_client.cli`.

Importing this package imports no command module, no plugin and no typer, which keeps `raftkv --help` and the
supervisor fast. Read it in this order:

    root, lazy, plugin, help       find a command without importing the others
    errors, terminal               exit codes; confirmation and progress
    serve                          run one node
    config, plugins, version       write and inspect a configuration and an installation
    backup, seal                   backup and restore; the first step of a migration
    recover, migrate, shrink       change the data directory of a stopped node, with offline/
    forget-witness                 undo a refusal that a copy of a member caused
    salvage                        export the keys of a corrupt store
"""

from __future__ import annotations

import atexit
import gc
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Final

from raftkv_core._util.plugin_output import allow_diversion as allow_stdout_diversion
from raftkv_server._util.client_release import require_matching_client
from raftkv_server.cli.errors import ExitCode, report

__all__ = ["main"]

_YOUNG_OBJECTS: Final = 50_000
"""New objects between two garbage collections. A command's imports then need hardly any."""


def main(args: Sequence[str] | None = None) -> int:
    """Run `raftkv` with these arguments (the process's own by default) and return the exit code."""
    is_standalone_program = args is None
    if is_standalone_program:
        # These settings affect the whole process, so they are not applied to a program that embeds this function.
        allow_stdout_diversion()
        _minimize_garbage_collection()

    arguments = list(sys.argv[1:] if args is None else args)
    try:
        with _ignoring_signals_if_serving(arguments):
            require_matching_client()
            from raftkv_server.cli.root import run  # noqa: PLC0415 - slow, so signals are set up first

            status = run(arguments)
    except KeyboardInterrupt:
        return ExitCode.INTERRUPTED
    except Exception as error:  # noqa: BLE001  (top level: report instead of a traceback)
        return report(error)

    return status if isinstance(status, int) else ExitCode.OK


def _minimize_garbage_collection() -> None:
    """Speed up short commands: collect rarely during imports, and skip the collections at exit."""
    gc.set_threshold(_YOUNG_OBJECTS)
    atexit.register(gc.freeze)


@contextmanager
def _ignoring_signals_if_serving(words: list[str]) -> Iterator[None]:
    """For `serve`, ignore SIGHUP and user signals from the start.

    A certificate renewal tool may send SIGHUP while the modules are still being imported.
    """
    if next((word for word in words if not word.startswith("-")), None) != "serve":
        yield
        return
    from raftkv_core.system import require_linux  # noqa: PLC0415
    from raftkv_server.process import signals  # noqa: PLC0415 - other commands do not need it

    require_linux("`raftkv serve`")
    with signals.surviving_sighup(), signals.ignoring_user_signals():
        yield
