"""`raftkv delete`: removes one key, or many."""

from __future__ import annotations

import os
from collections.abc import Iterator
from typing import Annotated, Final

import typer

from raftkv_client import transactions
from raftkv_client.cli.asking import CliClient, Connect, Json, client_command
from raftkv_client.cli.keys import IdempotencyKey, IfRevision, write_headers
from raftkv_client.cli.printing import print_result, progress
from raftkv_client.errors import InvalidRequest, RequestError
from raftkv_client.operations import quoted
from raftkv_client.transactions import Operation
from raftkv_client.wire import Response

__all__ = ["delete"]

_REPORT_EVERY: Final = 1_000


@client_command
def delete(
    connect: Connect,
    key: Annotated[str, typer.Argument(help="The key.", show_default=False)] = "",
    *,
    prefix: Annotated[
        str,
        typer.Option("--prefix", help="Instead of a key: remove all keys that begin with this.", show_default=False),
    ] = "",
    every: Annotated[bool, typer.Option("--all", help="Instead of a key: remove all keys.")] = False,
    if_revision: IfRevision = None,
    idempotency_key: IdempotencyKey = "",
    as_json: Json = False,
) -> None:
    """Remove a key, or many.

    It is not an error if the key does not exist. Many keys are removed in parts;
    after a failure or Ctrl-C, run the same command again to remove the rest.
    """
    if (key != "") + (prefix != "") + every != 1:
        raise InvalidRequest("give either a key, --prefix or --all")
    if not key and (if_revision is not None or idempotency_key):
        raise InvalidRequest("--if-revision and --idempotency-key only work with a single key")
    with connect() as db:
        if key:
            target = f"/v1/kv/{quoted(os.fsencode(key))}"
            deleted, revision = db.write(
                "DELETE", target, headers=write_headers(if_revision, idempotency_key), read=_deletion
            )
        else:
            deleted, revision = _delete_all(db, os.fsencode(prefix))
    what = f"{deleted:,} keys removed" if not key else "removed" if deleted else "nothing to remove"
    print_result({"deleted": deleted, "revision": revision}, f"{what}, revision {revision}", as_json=as_json)


def _deletion(answer: Response) -> tuple[int, int]:
    return int(answer.headers.get("raftkv-deleted") != "0"), int(answer.headers["raftkv-revision"])


def _delete_all(db: CliClient, prefix: bytes) -> tuple[int, int]:
    """Remove a range part by part, and report progress."""
    keys = db.range(prefix, keys_only=True)
    removed: list[int] = []

    def deletions() -> Iterator[Operation]:
        for count, entry in enumerate(keys):
            if count % _REPORT_EVERY == 0:
                report(f"{sum(removed):,} keys removed")
            yield transactions.delete(entry.key)

    try:
        with progress("removing") as report:
            revision = db.execute(deletions(), removed)
    except RequestError:
        if removed:
            typer.echo(f"{sum(removed):,} keys were removed before this:", err=True)
        raise
    return sum(removed), revision or keys.revision
