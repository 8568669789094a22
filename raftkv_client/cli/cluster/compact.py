"""`raftkv compact`: discards old revisions, through the management listener of any node."""

from __future__ import annotations

from typing import Annotated

import typer

from raftkv_client.cli.confirm_changes import Yes, confirm
from raftkv_client.cli.connection_options import (
    MOVED_URL,
    TIMEOUT_S,
    Connect,
    Json,
    Timeout,
    document,
    management_command,
)
from raftkv_client.cli.printing import print_result
from raftkv_client.steps.operations import query

__all__ = ["compact"]


@management_command
def compact(
    connect: Connect,
    *,
    revision: Annotated[
        int | None,
        typer.Option("--revision", help="The oldest revision to keep.", min=0, show_default="the newest"),
    ] = None,
    yes: Yes = False,
    as_json: Json = False,
    timeout: Timeout = TIMEOUT_S,
) -> None:
    """Drop old and deleted values of all keys from the history, on all members.

    Current values stay. Nobody can read, watch or revert the dropped changes
    afterwards. Their bytes stay in the nodes' files until these are reused;
    `raftkv migrate --erase` removes them.
    """
    what = "the whole history" if revision is None else f"the history before revision {revision}"
    with connect(timeout=timeout, example=f"raftkv compact --url {MOVED_URL}") as db:
        confirm(f"This cannot be undone. Drop {what} of all keys?", yes=yes)
        done = db.ask("POST", f"/v1/compact{query(revision=revision)}", read=document)
    print_result(done, f"the history before revision {done['revision']} is gone", as_json=as_json)
