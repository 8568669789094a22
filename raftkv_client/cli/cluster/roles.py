"""`raftkv role`: manages named sets of permissions, and grants them to users."""

from __future__ import annotations

import json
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
from raftkv_client.cli.connection_options import Config, Connect, Json, management_command
from raftkv_client.cli.printing import print_result, print_table, printable
from raftkv_client.steps.operations import quoted

__all__ = ["app"]

app = typer.Typer(name="role", help="Give the same permissions to several users.", no_args_is_help=True)

Role = Annotated[str, typer.Argument(help="The role's name.", show_default=False)]


@app.command()
@management_command
def add(
    connect: Connect,
    context: typer.Context,
    role: Role,
    *,
    team: Team = None,
    read: Read = None,
    write: Write = None,
    config: Config = None,
    as_json: Json = False,
) -> None:
    """Create a role, or add permissions to it. They apply to all users that have the role."""
    rules = collect_rules(team, read, write)
    request = Request("POST", f"/v1/roles/{quoted(role)}", document=rules)
    done = ask_node(connect, context, config, request, lambda users: users.add_role(role, **rules))
    warn_of_rules([*(read or []), *(write or [])])
    print_result(done, f"the role {printable(role)} is saved", as_json=as_json)
    note_unconfirmed(done)


@app.command()
@management_command
def grant(
    connect: Connect, context: typer.Context, role: Role, name: Name, *, config: Config = None, as_json: Json = False
) -> None:
    """Give a role to a user. The role root makes it an admin."""
    request = Request("POST", f"/v1/grants/{quoted(name)}", {"role": role})
    done = ask_node(connect, context, config, request, lambda users: users.grant_role(role, name))
    print_result(done, f"{name} has the role {printable(role)}", as_json=as_json)
    note_unconfirmed(done)


@app.command("list")
@management_command
def list_roles(connect: Connect, context: typer.Context, *, config: Config = None, as_json: Json = False) -> None:
    """Show all roles with their permissions and users."""
    request = Request("GET", "/v1/roles")
    found = ask_node(connect, context, config, request, lambda users: users.list_roles())
    if as_json:
        typer.echo(json.dumps(found["roles"], indent=2))
    elif found["roles"]:
        print_table([_row(each) for each in found["roles"]], ("role", "permissions", "users"))
    else:
        typer.echo("there are no roles yet; `raftkv role add` makes one", err=True)


@app.command()
@management_command
def revoke(
    connect: Connect, context: typer.Context, role: Role, name: Name, *, config: Config = None, as_json: Json = False
) -> None:
    """Revoke a role from a user.

    Returns when every member enforces the change. Exit code 5 if some have not confirmed it after 30 seconds.
    """
    request = Request("DELETE", f"/v1/grants/{quoted(name)}", {"role": role})
    done = ask_node(connect, context, config, request, lambda users: users.revoke_role(role, name))
    print_result(done, f"{name} no longer has the role {printable(role)}", as_json=as_json)
    require_confirmed(done)


@app.command()
@management_command
def remove(
    connect: Connect,
    context: typer.Context,
    role: Role,
    *,
    team: Team = None,
    read: Read = None,
    write: Write = None,
    config: Config = None,
    as_json: Json = False,
) -> None:
    """Remove a role, or only the permissions that the options select. --read also removes write permission.

    Returns when every member enforces the change. Exit code 5 if some have not confirmed it after 30 seconds.
    """
    rules = collect_rules(team, read, write)
    request = Request("DELETE", f"/v1/roles/{quoted(role)}", rules)
    done = ask_node(connect, context, config, request, lambda users: users.remove_role(role, **rules))
    named = f"the role {printable(role)}"
    print_result(done, f"removed from {named}" if any(rules.values()) else f"{named} is removed", as_json=as_json)
    require_confirmed(done)


def _row(role: dict[str, Any]) -> tuple[str, str, str]:
    permissions = ["admin"] if role["admin"] else []
    permissions += describe_rules(role)
    return role["role"], ", ".join(permissions + role["ranges"]) or "-", ", ".join(role["users"]) or "-"
