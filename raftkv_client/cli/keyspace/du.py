"""`raftkv du`: the keys and bytes of each folder, and the quotas that concern them."""

from __future__ import annotations

import json
import os
from typing import Annotated

import typer

from raftkv_client.cli.cluster.quotas import as_row, print_quotas
from raftkv_client.cli.connection_options import Connect, Json, client_command
from raftkv_client.cli.missing_store import IfMissing
from raftkv_client.cli.printing import print_table, progress
from raftkv_client.health.models import size
from raftkv_client.values import octets

__all__ = ["du"]


@client_command
def du(
    connect: Connect,
    prefix: Annotated[str, typer.Argument(help="Only keys that begin with this.")] = "",
    *,
    as_json: Json = False,
) -> None:
    """Show keys and bytes by folder, largest first, with the quotas.

    Bytes are those of keys and values, without their history. Keys that are
    written meanwhile may or may not be counted.
    """
    start = os.fsencode(prefix)
    with connect(if_missing=IfMissing.READ_EMPTY) as db, progress("counting", is_shown=not as_json):
        folders = sorted(db.usage(start), key=lambda each: -each.bytes)
        quotas = [each for each in db.quotas() if _overlap(octets(each.prefix), start)]

    keys = sum(each.keys for each in folders)
    used = sum(each.bytes for each in folders)
    if as_json:
        found = {"keys": keys, "bytes": used, "folders": [*map(as_row, folders)], "quotas": [*map(as_row, quotas)]}
        typer.echo(json.dumps(found, indent=2))
        return

    rows = [(each.prefix if octets(each.prefix) != start else "(in no folder)", *each[1:]) for each in folders]
    cells = [(name, f"{count:,}", size(amount)) for name, count, amount in (*rows, ("(all)", keys, used))]
    print_table(cells, ("folder", "keys", "size"))
    if quotas:
        typer.echo()
        print_quotas(quotas)


def _overlap(prefix: bytes, other: bytes) -> bool:
    return prefix.startswith(other) or other.startswith(prefix)
