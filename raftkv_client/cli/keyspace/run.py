"""`raftkv run`: executes a program with keys as its environment variables."""

from __future__ import annotations

import errno
import json
import os
import re
import signal
import sys
from collections.abc import Collection, Iterable
from contextlib import suppress
from typing import Annotated, Final

import typer

from raftkv_client.cli.connection_options import Connect, client_command
from raftkv_client.cli.formats.shared_types import check_prefix
from raftkv_client.cli.locks import child_process
from raftkv_client.cli.missing_store import IfMissing
from raftkv_client.errors import InvalidRequest
from raftkv_client.values import Entry

__all__ = ["run"]

_REFUSED_NAMES: Final = re.compile(r"(LD|DYLD)_.*|PATH|BASH_ENV|PYTHONPATH|NODE_OPTIONS", re.IGNORECASE)


@client_command
def run(
    connect: Connect,
    command: Annotated[list[str], typer.Argument(help="The command to run, after --.", show_default=False)],
    *,
    prefixes: Annotated[list[str], typer.Option("--env", help="A prefix, such as app/. Later ones override.")],
    keep_case: Annotated[
        bool, typer.Option("--keep-case", help="Do not change names to upper case, as for TF_VAR_region.")
    ] = False,
    allowed: Annotated[
        list[str] | None,
        typer.Option("--allow", metavar="NAME", help="Permit this refused variable, such as LD_SDK_KEY. Repeatable."),
    ] = None,
) -> None:
    """Run a command with keys as environment variables, all as of one revision.

    With --env app/, the key app/db/pool-size sets DB_POOL_SIZE. Variables that
    are already set keep their values. The command replaces this process.
    """
    for prefix in prefixes:
        if not prefix:
            raise InvalidRequest("--env is empty; pass a prefix, such as app/")
        check_prefix(os.fsencode(prefix))

    variables = dict[str, str]()
    revision = None
    with connect(if_missing=IfMissing.REFUSE) as db:
        for prefix in prefixes:
            entries = db.range(os.fsencode(prefix), revision=revision)
            variables |= _to_variables(prefix, entries, allowed or (), keep_case=keep_case)
            revision = entries.revision

    _execute(command, {**variables, **os.environ})


def _to_variables(
    prefix: str, entries: Iterable[Entry], allowed: Collection[str], *, keep_case: bool
) -> dict[str, str]:
    """Convert the keys below `prefix` to environment variables. Raises InvalidRequest."""
    by_name: dict[str, Entry] = {}
    for entry in entries:
        name = re.sub(r"[^A-Za-z0-9]", "_", entry.key.removeprefix(prefix))
        if not keep_case:
            name = name.upper()
        is_consul_folder_marker = entry.key.endswith("/") and not entry.value
        if not name or is_consul_folder_marker:
            continue
        if _REFUSED_NAMES.fullmatch(name) and name not in allowed:
            raise InvalidRequest(
                f"{entry.key!r} would set {name}, and such a name selects code to run; remove the key, or pass "
                f"`--allow {name}` if the program needs it"
            )
        if name in by_name:
            raise InvalidRequest(f"both {by_name[name].key!r} and {entry.key!r} would set {name}; rename one")
        by_name[name] = entry

    if not by_name:
        raise InvalidRequest(f"there are no keys below {prefix!r}; check the prefix with `raftkv ls`")
    return {name: _to_text(entry) for name, entry in by_name.items()}


def _to_text(entry: Entry) -> str:
    """Return a value as the text of an environment variable. A JSON string loses its quotes, and null is empty."""
    value = entry.value
    is_json = entry.content_type.partition(";")[0] == "application/json"
    if is_json and value.strip() == b"null":
        return ""
    if is_json and value.lstrip().startswith(b'"'):
        # A value that is not valid JSON is passed as it is stored.
        with suppress(ValueError):
            value = json.loads(value).encode()
    if b"\0" in value:
        raise InvalidRequest(f"the value of {entry.key!r} has a NUL byte, which variables cannot hold; encode it")
    return os.fsdecode(value)


def _execute(command: list[str], environ: dict[str, str]) -> None:
    """Replace this process with the command; on Windows, run it as a child and exit with its status."""
    if sys.platform == "win32":
        # On Windows, `exec` would return to the shell while the command still runs.
        raise typer.Exit(child_process.run(command, environ))
    # Python ignores these signals, and the command would inherit that.
    for number in (signal.SIGPIPE, signal.SIGXFSZ):
        signal.signal(number, signal.SIG_DFL)
    try:
        os.execvpe(command[0], command, environ)  # noqa: S606 - the user's own
    except (OSError, ValueError) as error:
        is_too_large = isinstance(error, OSError) and error.errno == errno.E2BIG
        reason = "its environment is too large; move long values out of the prefix" if is_too_large else error
        raise InvalidRequest(f"{command[0]} cannot be run: {reason}") from error
