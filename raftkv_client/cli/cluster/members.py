"""`raftkv members`: lists and changes the members of a cluster, through the management listener of any node."""

from __future__ import annotations

import json
import time
from functools import partial
from typing import Annotated, Any, Final
from urllib.parse import urlencode

import typer

from raftkv_client.cli.cluster.join_progress import JoinProgress
from raftkv_client.cli.cluster.member_statuses import ask_locally, suggesting_config, without_unused_ports
from raftkv_client.cli.connection_options import (
    MANAGEMENT_URL,
    MOVED_URL,
    Config,
    Connect,
    Json,
    document,
    management_command,
)
from raftkv_client.cli.durations import duration_option
from raftkv_client.cli.missing_store import IfMissing
from raftkv_client.cli.printing import print_result, print_table, progress
from raftkv_client.cli.progress_bar import progress_bar
from raftkv_client.errors import InvalidRequest, OutcomeUnknown, Unavailable

__all__ = ["app"]

Members = list[dict[str, Any]]

ADD_S: Final = 600.0
"""How long a new member may make no progress, by default; also the timeout of each request to add it."""
CHANGE_S: Final = 30.0
_RETRY_INTERVAL_S: Final = 2.0
_TIMEOUT_MIN_S: Final = 0.001
_GRACE_S: Final = 5.0
"""How much longer than the node itself the command waits for a change."""

app = typer.Typer(name="members", help="The members of a cluster.", no_args_is_help=False)

NodeId = Annotated[str, typer.Argument(help="The member's node id.", show_default=False)]
Timeout = Annotated[float, duration_option("--timeout", "How long to wait for the change.", minimum_s=0.001)]
AddTimeout = Annotated[
    float | None,
    duration_option(
        "--timeout",
        f"How long to wait for the change; default: until the new node makes no progress for {ADD_S:g} seconds.",
        minimum_s=0.001,
    ),
]


def _read_members(connect: Connect) -> Members:
    with connect(if_missing=IfMissing.READ_EMPTY) as db:
        return without_unused_ports(db, db.ask("GET", "/v1/members", read=document)["members"])


def _change(connect: Connect, method: str, path: str, timeout_s: float, **parameters: str) -> None:
    """Send a membership or leadership change to the management API. Raises the error that the node returns."""
    target = f"{path}?{urlencode({**parameters, 'timeout_s': f'{timeout_s:g}'})}"
    try:
        with connect(timeout=timeout_s + _GRACE_S) as db:
            db.ask_once(method, target)
    except InvalidRequest as error:
        if error.code not in ("method_not_allowed", "not_found"):
            raise
        raise InvalidRequest(
            "this address does not accept changes of members; use a management address ([transport.http] "
            f"management_bind), as in --url {MANAGEMENT_URL}"
        ) from error


def _with_example(connect: Connect, command: str) -> Connect:
    """Wrap `connect` so that its error for an unreachable node suggests `raftkv members COMMAND --url …`."""
    return partial(connect, example=f"raftkv members {command} --url {MOVED_URL}")


@app.callback(invoke_without_command=True)
@management_command
def members(connect: Connect, context: typer.Context, *, config: Config = None, as_json: Json = False) -> None:
    """Show the members of a cluster, and change them. Works with any node."""
    if context.invoked_subcommand is None:
        list_members(connect, context, config=config, as_json=as_json)
        return
    for parameter in context.command.params:
        source = context.get_parameter_source(parameter.name or "")
        if source is not None and source.name == "COMMANDLINE":
            command = context.invoked_subcommand
            raise InvalidRequest(
                f"write {parameter.opts[0]} after the command: raftkv members {command} … {parameter.opts[0]} …"
            )


def list_members(connect: Connect, context: typer.Context, *, config: Config = None, as_json: Json = False) -> None:
    """Show the members with their roles, whether they are reachable, and how far they are behind."""
    with suggesting_config("members"):
        found = ask_locally(context, config).members if config else _read_members(_with_example(connect, "list"))
    if as_json:
        typer.echo(json.dumps(found, indent=2))
        return
    columns = ("node_id", "address", "role", "reachable", "match_index", "lag")
    rows = [[_format_cell(each[name]) for name in columns] for each in found]
    print_table(rows, ("node", "address", "role", "reachable", "match index", "lag"))


app.command("list")(management_command(list_members))


def _format_cell(value: Any) -> str:
    """Format a field of a member for the table. None means that the value is unknown."""
    if isinstance(value, bool):
        return "yes" if value else "no"
    if isinstance(value, int):
        return f"{value:,}"
    return "-" if value is None else str(value)


@app.command()
@management_command
def add(
    connect: Connect,
    node_id: NodeId,
    address: Annotated[
        str, typer.Argument(help="Address at which other members reach it, host:port.", show_default=False)
    ],
    *,
    observer: Annotated[bool, typer.Option("--observer", help="Give it all data, but no vote.")] = False,
    as_json: Json = False,
    timeout: AddTimeout = None,
) -> None:
    """Add a node, started with an empty data directory and without bootstrap.

    The node first gets a snapshot of the data, and then becomes a member.
    The command waits for a node that is still starting. Nodes with JOIN_ADDR
    add themselves.
    """
    connect = _with_example(connect, f"add {node_id} {address}")
    _add_member(connect, timeout, node_id=node_id, address=address, **({"role": "observer"} if observer else {}))
    print_result({"added": node_id}, f"{node_id} is {'an observer' if observer else 'a member'}", as_json=as_json)


@app.command()
@management_command
def promote(connect: Connect, node_id: NodeId, *, as_json: Json = False, timeout: Timeout = CHANGE_S) -> None:
    """Give an observer a vote, once it has caught up."""
    _set_role(_with_example(connect, f"promote {node_id}"), node_id, "voter", timeout, as_json=as_json)


@app.command()
@management_command
def demote(connect: Connect, node_id: NodeId, *, as_json: Json = False, timeout: Timeout = CHANGE_S) -> None:
    """Make a voter an observer. A leader first transfers leadership to another member."""
    _set_role(_with_example(connect, f"demote {node_id}"), node_id, "observer", timeout, as_json=as_json)


def _set_role(connect: Connect, node_id: str, role: str, timeout_s: float, *, as_json: bool) -> None:
    with progress(f"changing the role of {node_id}"):
        _change(connect, "POST", "/v1/members", timeout_s, node_id=node_id, role=role)
    text = f"{node_id} is {'an observer' if role == 'observer' else 'a voter'}"
    print_result({"node_id": node_id, "role": role}, text, as_json=as_json)


@app.command("replace")
@management_command
def replace_member(
    connect: Connect,
    old: Annotated[str, typer.Argument(help="The member to replace, running or not.", show_default=False)],
    new: Annotated[str, typer.Argument(help="The node id of the new member.", show_default=False)],
    address: Annotated[
        str,
        typer.Argument(
            help="Address at which other members reach it, host:port; default: that of OLD.", show_default=False
        ),
    ] = "",
    *,
    as_json: Json = False,
    timeout: AddTimeout = None,
) -> None:
    """Replace a member by a new node, for example after a disk failure.

    Start NEW with an empty data directory and without bootstrap. It gets a snapshot
    of the data and the role of OLD, and then OLD is removed. If this is
    interrupted, run the same command again. A NEW that is already a member at
    another address is refused.
    """
    connect = _with_example(connect, f"replace {old} {new} {address}".strip())
    _check_newcomer(old, new, address, _read_members(connect))
    _add_member(connect, timeout, node_id=new, replaces=old, **({"address": address} if address else {}))
    text = f"{new} has replaced {old}; never start a node on the data directory of {old} again"
    print_result({"added": new, "removed": old}, text, as_json=as_json)


def _add_member(connect: Connect, timeout_s: float | None, **parameters: str) -> None:
    """Add a member, and show its progress in catching up. `parameters` are those of the request."""
    # Connecting once makes a wrong address fail now, instead of being retried until the timeout.
    with connect():
        pass
    started_at = time.monotonic()
    node_id = parameters["node_id"]
    with progress_bar(f"adding {node_id}") as show:
        join_progress = JoinProgress(node_id, connect, show)
        with join_progress.watched():
            _add_with_retries(connect, parameters, join_progress, started_at, timeout_s)


def _add_with_retries(
    connect: Connect,
    parameters: dict[str, str],
    join_progress: JoinProgress,
    started_at: float,
    timeout_s: float | None,
) -> None:
    """Repeat the idempotent request to add a member until it succeeds, as the new node may still be starting.

    A snapshot transfer continues between the requests. Gives up after `timeout_s`; if that is None, when the node has
    made no progress for `ADD_S` seconds.
    """
    request_timeout_s = timeout_s or ADD_S
    while True:
        try:
            return _change(connect, "POST", "/v1/members", request_timeout_s, **parameters)
        except (Unavailable, OutcomeUnknown) as error:
            deadline = join_progress.last_progress_at + ADD_S if timeout_s is None else started_at + timeout_s
            has_time_to_retry = time.monotonic() + _RETRY_INTERVAL_S < deadline
            if not (error.retryable and has_time_to_retry):
                raise
            join_progress.say(step=f"error {error}", text=f"{error}; retrying")
        time.sleep(_RETRY_INTERVAL_S)
        request_timeout_s = max(deadline - time.monotonic(), _TIMEOUT_MIN_S)


def _check_newcomer(old: str, new: str, address: str, found: Members) -> None:
    """Raise InvalidRequest if `new` is already a member, unless this resumes an interrupted replacement.

    In that case `new` is listed at `address`, or by default at the address of `old`.
    """
    known = {each["node_id"]: each["address"] for each in found if each["role"] != "learner"}
    if new not in known or known[new] == (address or known.get(old)):
        return

    again = f"if this replacement was interrupted, add the address: replace {old} {new} {known[new]}"
    if old in known:
        raise InvalidRequest(
            f"{new} is already a member, so it cannot replace {old}; nothing was changed. To remove {old} without a "
            f"replacement, use `raftkv members remove {old}`; {again}"
        )

    raise InvalidRequest(
        f"{new} is already a member and {old} is not; nothing was changed. Give the old member first; {again}"
    )


@app.command()
@management_command
def remove(
    connect: Connect,
    node_id: NodeId,
    *,
    force: Annotated[
        bool, typer.Option("--force", help="Remove it even if the remaining members cannot form a majority.")
    ] = False,
    as_json: Json = False,
    timeout: Timeout = CHANGE_S,
) -> None:
    """Remove a member permanently; its node id cannot be used again.

    A leader first transfers leadership to another member.
    """
    connect = _with_example(connect, f"remove {node_id}")
    with progress(f"removing {node_id}"):
        _change(connect, "DELETE", "/v1/members", timeout, node_id=node_id, **({"force": "true"} if force else {}))
    text = f"{node_id} is no longer a member; stop it, and never start a node on its data directory again"
    print_result({"removed": node_id}, text, as_json=as_json)


@app.command()
@management_command
def transfer(
    connect: Connect,
    node_id: Annotated[
        str,
        typer.Argument(help="The next leader; default: the member with the most complete log.", show_default=False),
    ] = "",
    *,
    as_json: Json = False,
    timeout: Timeout = CHANGE_S,
) -> None:
    """Make another member the leader. No writes are lost."""
    connect = _with_example(connect, f"transfer {node_id}".strip())
    with progress("transferring leadership"):
        _change(connect, "POST", "/v1/leader", timeout, **({"node_id": node_id} if node_id else {}))
    text = f"leadership was transferred{f' to {node_id}' if node_id else ''}"
    print_result({"leader": node_id or None}, text, as_json=as_json)
