"""`raftkv quota`: limits on the keys and bytes below a prefix."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Callable, Sequence
from typing import Annotated, Any

import typer

from raftkv_client.cli.cluster.permission_patterns import team_rules
from raftkv_client.cli.connection_options import Connect, Json, client_command
from raftkv_client.cli.missing_store import IfMissing
from raftkv_client.cli.printing import print_result, print_table, printable
from raftkv_client.cli.sizes import parse_size
from raftkv_client.errors import ClientError, Conflict, InvalidRequest, RequestError
from raftkv_client.health.models import size
from raftkv_client.steps.quotas import Limit, Quota, Usage
from raftkv_client.values import octets, put_octets

__all__ = ["app", "as_row", "print_quotas"]

app = typer.Typer(name="quota", help="Limit the keys and bytes below a prefix.", no_args_is_help=True)

Prefix = Annotated[
    str | None, typer.Argument(help="Such as red/; '' for the whole store.", metavar="PREFIX", show_default=False)
]
Team = Annotated[
    str | None,
    typer.Option(
        "--team",
        help="TEAM/, and the team's locks, elections and semaphores: four quotas with the same limits.",
        metavar="TEAM",
        show_default=False,
    ),
]


@app.command("set")
@client_command
def set_quota(
    connect: Connect,
    prefix: Prefix = None,
    *,
    team: Team = None,
    bytes_max: Annotated[
        str | None,
        typer.Option(
            "--bytes", help="Of keys and values, such as 1GiB; or none.", metavar="SIZE", show_default=False
        ),
    ] = None,
    keys_max: Annotated[
        str | None, typer.Option("--keys", help="A number of keys, or none.", metavar="NUMBER", show_default=False)
    ] = None,
    as_json: Json = False,
) -> None:
    """Create a quota or change its limits, and show its usage.

    A limit that you leave out stays as it is. Nothing is deleted if the keys
    are beyond the limit already; they just cannot grow.
    """
    prefixes = _select_prefixes(prefix, team)
    if bytes_max is None and keys_max is None:
        raise InvalidRequest("no limit given; pass one, such as --bytes 1GiB or --keys 100000")

    keys_limit = _parse_limit(keys_max, _parse_keys)
    bytes_limit = _parse_limit(bytes_max, parse_size)
    if prefix and prefix.endswith("*"):
        warning = f"a prefix is not a pattern: only keys that begin with {prefix!r} count, with the star"
        typer.echo(f"warning: {printable(warning)}", err=True)

    with connect() as db:
        for each in prefixes:
            db.set_quota(each, keys_max=keys_limit, bytes_max=bytes_limit)
        try:
            quotas = db.quotas()
        except RequestError as error:
            # The exit code of a RequestError would wrongly tell scripts that the quota was not set.
            raise ClientError(f"the quota was set, but its usage cannot be shown: {error}") from error

    _print_quotas_or_json([each for each in quotas if octets(each.prefix) in prefixes], as_json=as_json)


@app.command("list")
@client_command
def list_quotas(connect: Connect, *, team: Team = None, as_json: Json = False) -> None:
    """Show quotas with their usage. A non-admin user sees only the quotas on its own keys."""
    prefixes = (b"",) if team is None else tuple(_select_prefixes(None, team))
    with connect(if_missing=IfMissing.READ_EMPTY) as db:
        _print_quotas_or_json(
            [each for each in db.quotas() if octets(each.prefix).startswith(prefixes)], as_json=as_json
        )


@app.command()
@client_command
def remove(connect: Connect, prefix: Prefix = None, *, team: Team = None, as_json: Json = False) -> None:
    """Remove a quota. Its keys stay."""
    prefixes = _select_prefixes(prefix, team)
    with connect() as db:
        removed = sum(map(db.remove_quota, prefixes))
    if not removed:
        raise Conflict(f"there is no quota on {os.fsdecode(prefixes[0])!r}; `raftkv quota list` shows the quotas")
    noun = "quotas" if removed > 1 else "quota"
    print_result({"removed": removed}, f"removed {removed} {noun}", as_json=as_json)


def as_row(found: Quota | Usage) -> dict[str, Any]:
    """Convert a quota or a usage record to the JSON object that the HTTP API uses."""
    row: dict[str, Any] = {}
    put_octets(row, "prefix", found.prefix)
    return row | dict(zip(found._fields[1:], found[1:], strict=True))


def print_quotas(quotas: Sequence[Quota]) -> None:
    print_table([*map(_cells, quotas)], ("quota", "keys", "size", "used"))


def _print_quotas_or_json(quotas: Sequence[Quota], *, as_json: bool) -> None:
    if as_json:
        typer.echo(json.dumps([*map(as_row, quotas)], indent=2))
    elif quotas:
        print_quotas(quotas)
    else:
        typer.echo("there are no quotas to show; `raftkv quota set` makes one", err=True)


def _cells(quota: Quota) -> tuple[str, ...]:
    keys = f"{quota.keys:,}"
    if quota.keys_max is not None:
        keys += f" of {quota.keys_max:,}"

    used = size(quota.bytes)
    if quota.bytes_max is not None:
        used += f" of {size(quota.bytes_max)}"

    return quota.prefix or "(whole store)", keys, used, _describe_share(quota)


def _describe_share(quota: Quota) -> str:
    """Return the share that is used of the limit that is closest to being reached."""
    if quota.counting:
        return "still counting; not enforced yet"
    pairs = (quota.keys, quota.keys_max), (quota.bytes, quota.bytes_max)
    shares = [100 * used // maximum if maximum else 100 for used, maximum in pairs if maximum is not None]
    return f"{max(shares)} %" if shares else "no limit"


def _select_prefixes(prefix: str | None, team: str | None) -> list[bytes]:
    """Return the prefixes that a command selects: the given prefix, or those of a team's keys and locks."""
    if team is None:
        if prefix is None:
            raise InvalidRequest("no prefix given; pass one such as red/, or --team red")
        return [os.fsencode(prefix)]
    if prefix not in (None, f"{team}/"):
        raise InvalidRequest(f"--team stands for the prefix {team + '/'!r}; leave out {prefix!r} or --team")
    return [rule.removesuffix("*").encode() for rule in team_rules([team])]


def _parse_limit(text: str | None, parse: Callable[[str], int]) -> Limit:
    """Parse the option of a limit. `...` keeps the present limit, and None removes it."""
    if text is None:
        return ...
    if text == "none":
        return None
    return parse(text)


def _parse_keys(text: str) -> int:
    if not re.fullmatch(r"[0-9]{1,18}", text):
        raise InvalidRequest(f"--keys takes a whole number such as 100000, or none; got {text!r}")
    return int(text)
