"""`raftkv token`: manages users, their permissions, limits and tokens."""

from __future__ import annotations

import json
import os
import shlex
import time
from typing import Annotated, Any

import typer

from raftkv_client.cli.cluster.auth_options import (
    Name,
    Read,
    Request,
    Team,
    Write,
    ask_node,
    collect_rules,
    describe_rules,
    note_unconfirmed,
    require_confirmed,
    warn_of_rules,
)
from raftkv_client.cli.cluster.limits import describe_limits, parse_limits
from raftkv_client.cli.connection_options import Config, Connect, Json, management_command
from raftkv_client.cli.durations import parse_duration
from raftkv_client.cli.printing import print_result, print_table, printable
from raftkv_client.errors import InvalidRequest
from raftkv_client.steps.operations import quoted

__all__ = ["app"]

app = typer.Typer(name="token", help="Manage users, their permissions and tokens.", no_args_is_help=True)

Admin = Annotated[bool, typer.Option("--admin", help="Permission to do everything.")]
Metrics = Annotated[bool, typer.Option("--metrics", help="Permission to read /metrics and the cluster's health.")]
Backup = Annotated[bool, typer.Option("--backup", help="Permission to take a backup, which holds all data.")]


@app.command()
@management_command
def add(
    connect: Connect,
    context: typer.Context,
    name: Name,
    *,
    team: Team = None,
    read: Read = None,
    write: Write = None,
    admin: Admin = False,
    metrics: Metrics = False,
    backup: Backup = False,
    subject: Annotated[
        str,
        typer.Option("--subject", help="The common name of its client certificate.", show_default=False),
    ] = "",
    expires: Annotated[
        str | None,
        typer.Option("--expires", help="How long the new token lasts, such as 12h or 90d.", show_default="for ever"),
    ] = None,
    no_token: Annotated[bool, typer.Option("--no-token", help="Only add permissions; make no new token.")] = False,
    config: Config = None,
    as_json: Json = False,
) -> None:
    """Create a user or add permissions to it, and print a new token.

    The token is shown only this once. Standard output has nothing else, so it can
    go straight into a token file. The user's earlier tokens stay valid.
    """
    fields = collect_rules(team, read, write)
    fields |= {"admin": admin, "metrics": metrics, "backup": backup, "subject": subject, "token": not no_token}
    if expires is not None:
        fields["ttl_s"] = parse_duration(expires)

    request = Request("POST", f"/v1/names/{quoted(name)}", document=fields)
    result = ask_node(connect, context, config, request, lambda users: users.add(name, **fields))
    warn_of_rules([*(read or []), *(write or [])])
    if not (no_token or as_json):
        until = f", valid until {_format_time(result['expires'])}" if "expires" in result else ""
        typer.echo(f"{name} has a new token with the id {result['id']}{until}; it is shown only once", err=True)

    print_result(result, result["token"] or f"{name} is updated", as_json=as_json)
    note_unconfirmed(result)


@app.command("list")
@management_command
def list_names(connect: Connect, context: typer.Context, *, config: Config = None, as_json: Json = False) -> None:
    """Show all users with their permissions, and the ids of their tokens."""
    found = ask_node(connect, context, config, Request("GET", "/v1/names"), lambda users: users.list())
    if as_json:
        typer.echo(json.dumps(found["names"], indent=2))
    elif found["names"]:
        print_table([_row(each) for each in found["names"]], ("user", "permissions", "tokens"))
    else:
        typer.echo("there are no users yet; `raftkv token add` makes one", err=True)


def _row(known: dict[str, Any]) -> tuple[str, str, str]:
    """Return a user's cells for the table: name, permissions and tokens."""
    permissions = [right for right in ("admin", "metrics", "backup") if known.get(right)]
    permissions += describe_rules(known)
    permissions += [f"role {shlex.quote(role)}" for role in known.get("roles", ())]
    limits = known.get("limits")
    if limits:
        permissions.append(f"at most {describe_limits(limits)}")
    tokens = [*map(_describe_token, known["tokens"])]
    if known["subject"]:
        tokens.append(f"certificate of {shlex.quote(known['subject'])}")
    return known["name"], ", ".join(permissions) or "-", ", ".join(tokens) or "-"


def _describe_token(token: dict[str, Any]) -> str:
    if "password" in token:
        return f"{token['id']} ({'its password' if token['password'] else 'no password'})"
    until = f", until {_format_time(token['expires'])}" if "expires" in token else ""
    origin = "".join(f", {part} {shlex.quote(token[part])}" for part in ("issuer", "person") if token.get(part))
    return f"{token['id']} ({time.strftime('%Y-%m-%d', time.gmtime(token['created']))}{until}{origin})"


def _format_time(time_s: int) -> str:
    return time.strftime("%Y-%m-%d %H:%M:%S UTC", time.gmtime(time_s))


@app.command()
@management_command
def remove(
    connect: Connect,
    context: typer.Context,
    name: Name,
    *,
    token_id: Annotated[
        str | None, typer.Option("--id", help="A token's id, from `raftkv token list`.", show_default=False)
    ] = None,
    team: Team = None,
    read: Read = None,
    write: Write = None,
    admin: Admin = False,
    metrics: Metrics = False,
    backup: Backup = False,
    subject: Annotated[bool, typer.Option("--subject", help="The user's certificate.")] = False,
    config: Config = None,
    as_json: Json = False,
) -> None:
    """Remove a user with all its tokens, or only the parts that the options select.

    Returns when every member enforces the change. Exit code 5 if some have not confirmed it after 30 seconds.
    """
    if token_id == "":
        # This is most likely an unset shell variable, which must not remove the whole user.
        raise InvalidRequest("--id is empty; give a token's id, or leave the option out to remove the whole user")
    parts = collect_rules(team, read, write)
    parts |= {"admin": admin, "metrics": metrics, "backup": backup, "subject": subject}

    query = _to_query_parameters({"id": token_id, **parts})
    request = Request("DELETE", f"/v1/names/{quoted(name)}", query)
    result = ask_node(
        connect, context, config, request, lambda users: users.remove(name, token_id=token_id or "", **parts)
    )

    removes_whole_user = not query
    print_result(result, f"{name} is removed" if removes_whole_user else f"removed from {name}", as_json=as_json)
    require_confirmed(result)


def _to_query_parameters(options: dict[str, Any]) -> dict[str, Any]:
    """Return only the options that are set, with flags spelled as "true"."""
    return {name: "true" if value is True else value for name, value in options.items() if value}


@app.command()
@management_command
def revoke(
    connect: Connect,
    context: typer.Context,
    *,
    issuer: Annotated[str | None, typer.Option(help="As `raftkv token list` shows it.", show_default=False)] = None,
    person: Annotated[
        str | None, typer.Option(help="At any issuer, unless one is given.", show_default=False)
    ] = None,
    config: Config = None,
    as_json: Json = False,
) -> None:
    """Revoke all tokens that were obtained by exchanging an issuer's or a person's external tokens, for every user.

    Returns when every member enforces the change. Exit code 5 if some have not confirmed it after 30 seconds.
    """
    given = {part: text for part, text in (("issuer", issuer), ("person", person)) if text is not None}
    # An empty option, as from an unset shell variable, must not widen the selection.
    if not given or not all(given.values()):
        raise InvalidRequest("--issuer or --person is required, and neither may be empty")
    request = Request("DELETE", "/v1/tokens", given)
    done = ask_node(connect, context, config, request, lambda users: users.revoke(**given))
    print_result(done, "the tokens are removed", as_json=as_json)
    require_confirmed(done)


def _limit(flag: str, text: str, example: str) -> Any:
    return typer.Option(flag, help=f"{text}, such as {example}; or none.", metavar="LIMIT", show_default=False)


@app.command()
@management_command
def limit(
    connect: Connect,
    context: typer.Context,
    name: Name,
    *,
    writes: Annotated[str | None, _limit("--writes", "Puts, deletes and other writes", "200/s")] = None,
    write_bytes: Annotated[str | None, _limit("--write-bytes", "Their keys and values", "100KiB/s")] = None,
    reads: Annotated[str | None, _limit("--reads", "Rows that reads examine", "2000/s")] = None,
    watches: Annotated[str | None, _limit("--watches", "Watches at a time", "1000")] = None,
    leases: Annotated[str | None, _limit("--leases", "Leases, claims and keys with a time to live", "1000")] = None,
    config: Config = None,
    as_json: Json = False,
) -> None:
    """Set a user's rate and resource limits. Limits that are not given stay as they are.

    Each node counts rates and watches for itself; leases count for the cluster. Admins are never limited.
    """
    changes = parse_limits(writes=writes, write_bytes=write_bytes, reads=reads, watches=watches, leases=leases)
    request = Request("PATCH", f"/v1/limits/{quoted(name)}", document=changes)
    done = ask_node(connect, context, config, request, lambda users: users.limit(name, changes))
    limits = describe_limits(done["limits"])
    print_result(done, f"{name} may use {limits}" if limits else f"{name} has no limits", as_json=as_json)
    if done["admin"] and limits:
        typer.echo(f"warning: {name} is an admin, and admins are never limited", err=True)
    late = done["unconfirmed"]
    if late:
        typer.echo(f"not confirmed yet by {printable(', '.join(late))}; it works there once they catch up", err=True)


@app.command()
@management_command
def can(
    connect: Connect,
    context: typer.Context,
    name: Name,
    right: Annotated[
        str,
        typer.Argument(
            help="The permission: read, write, admin, metrics or backup.", metavar="permission", show_default=False
        ),
    ],
    key: Annotated[str, typer.Argument(help="The key, for read and write.", show_default=False)] = "",
    *,
    config: Config = None,
    as_json: Json = False,
) -> None:
    """Check whether a user has a permission, and print the matching key pattern. Exit code 1 if it does not."""
    query = {"name": name, "right": right}
    if key:
        query["key"] = key
    request = Request("GET", "/v1/can", query)
    decision = ask_node(connect, context, config, request, lambda users: users.can(name, right, os.fsencode(key)))
    print_result(decision, _describe_decision(decision), as_json=as_json)
    if not decision["allowed"]:
        raise typer.Exit(1)


def _describe_decision(decision: dict[str, Any]) -> str:
    """Return "no", or "yes" with the key pattern and the role that grant the access, if any."""
    if not decision["allowed"]:
        return "no"
    rule = f", by the permission {printable(shlex.quote(decision['rule']))}" if decision["rule"] else ""
    role = f" of the role {printable(shlex.quote(decision['role']))}" if "role" in decision else ""
    return f"yes{rule}{role}"
