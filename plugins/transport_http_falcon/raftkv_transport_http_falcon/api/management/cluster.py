"""Cluster routes. Both listeners list members; only the management listener changes members and settings."""

from __future__ import annotations

import asyncio
import ipaddress
import re
from collections.abc import Collection, Sequence
from typing import Any, Final, cast

import msgspec
from falcon.asgi import Response

from raftkv_core import commands
from raftkv_core.addresses import Address
from raftkv_core.errors import InvalidRequest, Unavailable
from raftkv_core.interfaces.consensus import Member
from raftkv_core.interfaces.transport import Store
from raftkv_core.limits import NODE_ID_PATTERN
from raftkv_transport_http_falcon.api.handler_context import Resource
from raftkv_transport_http_falcon.api.management.member_replacement import Wait, is_observer, plan_join
from raftkv_transport_http_falcon.api.messages import schemas
from raftkv_transport_http_falcon.api.messages.request_bodies import read_document
from raftkv_transport_http_falcon.api.messages.requests import Query, Request
from raftkv_transport_http_falcon.api.messages.responses import JSON, MSGPACK, respond
from raftkv_transport_http_falcon.api.route_decorators import NO_CONTENT, Answer, document, manages, reports, writes

__all__ = [
    "ADD_S",
    "CHANGE_S",
    "LeaderResource",
    "MembersAdminResource",
    "MembersResource",
    "SettingsResource",
    "UpgradeResource",
    "add_member",
    "check_member",
    "remove_member",
    "take_address",
    "wait_for_leader",
]

Members = Sequence[dict[str, Any]]
"""The members as in the JSON response."""

ADD_S: Final = 600.0
"""Default timeout for adding a member, which first receives a snapshot of the whole store."""
CHANGE_S: Final = 30.0
_ELECTION_S: Final = 3.0
"""How long to wait for a leader: longer than an election, but short enough to report a lost majority soon."""
_POLL_INTERVAL_S: Final = 0.05

_HOST: Final = re.compile(r"[A-Za-z0-9._:%-]+")


class MembersResource(Resource):
    """GET `/v1/members`: list the members as the leader sees them."""

    @reports("[list the members and their state](#members)", document(schemas.Members), right="any")
    async def on_get(self, req: Request, resp: Response) -> None:
        respond(req, resp, {"members": await _members(req.store)})

    on_head = on_get


class MembersAdminResource(MembersResource):
    """`/v1/members` on the management listener, which can also change the membership.

    POST `?node_id=…&address=host:port` adds a member; with `replaces=…` it replaces one. POST `?node_id=…&role=…`
    changes a member's role. DELETE `?node_id=…` removes a member.
    """

    @manages("[add a member](#members)", "node_id", "address", "replaces", "role")
    async def on_post(self, req: Request, resp: Response) -> None:
        """Add a member, replace one (`replaces`), or change a member's role (`role` without an address)."""
        query = req.query()
        node_id = query.text("node_id")
        address = query.text("address")
        timeout_s = _timeout_s(query, ADD_S)
        role = query.text("role")
        if role and role not in ("voter", "observer"):
            raise InvalidRequest("role must be voter or observer", code="bad_parameter")

        replaced_id = query.text("replaces")
        if replaced_id:
            await self._replace(req.store, replaced_id, node_id, address, role, timeout_s=timeout_s)
        else:
            is_role_change = role and not address
            if is_role_change:
                # Adding a member again at its current address changes only its role.
                address = await _address_of_member(req.store, node_id)
            check_member("node_id", node_id, "address", address)
            await wait_for_leader(req.store)
            await add_member(req.store, node_id, address, role, timeout_s=timeout_s)

        resp.status = 204

    async def _replace(
        self, store: Store, old_id: str, new_id: str, address: str, role: str, *, timeout_s: float
    ) -> None:
        """Add the member `new_id`, then remove `old_id`, so that the data is never on fewer members than before.

        An empty `address` or `role` is inherited. An interrupted request can be repeated, because the list of members
        shows which steps are left.
        """
        clock = asyncio.get_running_loop().time
        deadline = clock() + timeout_s
        members = await _members(store)
        addresses = _addresses(members)
        if old_id == new_id:
            raise InvalidRequest(
                f"{old_id} cannot replace itself; a node that lost its disk needs a new id",
                code="bad_parameter",
            )
        if old_id not in addresses and new_id not in addresses:
            raise _no_member(old_id, addresses)

        address = address or addresses.get(new_id) or addresses[old_id]
        check_member("node_id", new_id, "address", address)
        await wait_for_leader(store)
        successor = Member(new_id, address, is_observer=is_observer(members, new_id, role, [old_id]))
        has_other_voter = any(voter["node_id"] not in (old_id, new_id) for voter in _voters(members))
        if successor.is_observer and not has_other_voter:
            raise InvalidRequest(
                f"nothing was changed: with {new_id} as an observer and without {old_id}, no voter would be left. "
                "Use role=voter",
                code="last_member",
            )

        await _check_demotion(store, successor)
        await store.add_member(successor, timeout_s=timeout_s)

        is_already_removed = old_id not in _addresses(await _members(store))
        if is_already_removed:
            return
        quorum_error = await _quorum_error_without(old_id, store)
        if quorum_error:
            raise Unavailable(
                f"{new_id} was added, but {old_id} was not removed: {quorum_error}. Restart them, then retry"
            )
        await store.remove_member(old_id, timeout_s=max(deadline - clock(), 1.0))

    @manages("remove a member", "node_id", "force")
    async def on_delete(self, req: Request, resp: Response) -> None:
        query = req.query()
        node_id = query.text("node_id")
        force = query.flag("force")
        timeout_s = _timeout_s(query, CHANGE_S)
        if not node_id:
            raise InvalidRequest("missing parameter `node_id`: the member to remove", code="bad_parameter")
        await remove_member(req.store, node_id, force=force, timeout_s=timeout_s)
        resp.status = 204


class LeaderResource(Resource):
    """POST `/v1/leader`: transfer leadership to `?node_id=…`, or to the member with the most complete log."""

    @manages("transfer leadership", "node_id")
    async def on_post(self, req: Request, resp: Response) -> None:
        query = req.query()
        await wait_for_leader(req.store)
        await req.store.transfer_leadership(query.text("node_id") or None, timeout_s=_timeout_s(query, CHANGE_S))
        resp.status = 204


class SettingsResource(Resource):
    """GET: return the replicated settings. PUT: change those in the request body, at one log entry on all members."""

    @reports("[show the replicated settings](#settings)", document(schemas.Settings), right="admin")
    async def on_get(self, req: Request, resp: Response) -> None:
        respond(req, resp, {"settings": await req.read_settings()})

    on_head = on_get

    @writes("change settings", NO_CONTENT, "timeout_s", body={JSON: dict[str, int], MSGPACK: None}, right="admin")
    async def on_put(self, req: Request, resp: Response) -> None:
        timeout_s = req.timeout_s
        await req.propose(commands.settings(await read_document(req)), timeout_s=timeout_s)
        resp.status = 204


class UpgradeResource(Resource):
    """POST `/v1/upgrade`: upgrade the store to the newest data format version, if all members read it."""

    @writes(
        "[finish an upgrade](../run/upgrades.md)",
        Answer(204, {}, ("Raftkv-Format",)),
        "timeout_s",
        right="admin",
    )
    async def on_post(self, req: Request, resp: Response) -> None:
        timeout_s = req.timeout_s
        await req.store.audit({"event": "upgrade_request"})
        await req.propose(commands.format_10(), timeout_s=timeout_s)
        resp.set_header("raftkv-format", "10")
        resp.status = 204


async def _address_of_member(store: Store, node_id: str) -> str:
    """Return the address of a voter or observer. Raises InvalidRequest if there is no such member."""
    addresses = _addresses(await _members(store))
    address = addresses.get(node_id)
    if not address:
        raise _no_member(node_id, addresses)
    return address


def _no_member(node_id: str, known: Collection[str]) -> InvalidRequest:
    return InvalidRequest(f"{node_id} is not a member; the members are {', '.join(known)}", code="no_such_member")


async def add_member(store: Store, node_id: str, address: str, role: str, *, timeout_s: float) -> None:
    """Add a member, or change its role. A learner that was abandoned at the same address is removed afterwards.

    Raises InvalidRequest if another member has that address, as only one of them could run, or if too few voters
    would be left.
    """
    members = await _members(store)
    member = Member(node_id, address, is_observer=is_observer(members, node_id, role))
    await _check_demotion(store, member)
    occupants = _others_at_address(members, member)
    for occupant in occupants:
        if not _is_abandoned_learner(occupant):
            raise _address_taken(occupant, member)

    # A learner on a slow link can be listed as unreachable. It is certainly gone only once the leader has met the new
    # member at its address, so the new member is added first.
    await store.add_member(member, timeout_s=timeout_s)
    if occupants:
        await _remove_abandoned_learners(store, member)


async def _remove_abandoned_learners(store: Store, successor: Member) -> None:
    """Remove the learners that are still listed at the address of `successor`, which has been added."""
    for occupant in filter(_is_abandoned_learner, _others_at_address(await _members(store), successor)):
        try:
            await store.remove_member(occupant["node_id"], timeout_s=CHANGE_S)
        except Unavailable as error:
            raise Unavailable(
                f"{successor.node_id} was added, but the learner {occupant['node_id']} at its address was not "
                f"removed: {error}"
            ) from error


def _others_at_address(members: Members, member: Member) -> Members:
    """Return the members other than `member` that are listed at its address."""
    return [each for each in members if each["address"] == member.address and each["node_id"] != member.node_id]


def _is_abandoned_learner(listed: dict[str, Any]) -> bool:
    """Return whether a listed node began to join and is gone. It stays listed if its leader failed too."""
    return listed["role"] == "learner" and not listed["reachable"]


def _address_taken(occupant: dict[str, Any], member: Member) -> InvalidRequest:
    occupant_id = occupant["node_id"]
    if occupant["role"] == "learner":
        text = (
            f"{occupant_id} is joining at {member.address}, and still responds there; nothing was changed. Give "
            f"{member.node_id} another address, or stop {occupant_id} first"
        )
    else:
        text = (
            f"{occupant_id} is already the member at {member.address}; nothing was changed. To replace it by "
            f"{member.node_id}, use `raftkv members replace {occupant_id} {member.node_id}`"
        )
    return InvalidRequest(text, code="address_taken")


async def take_address(store: Store, node_id: str, address: str, role: str, *, timeout_s: float) -> None:
    """Add a member, then remove the members that previously had its address.

    The leader adds the member only if it authenticates at that address with the cluster secret, so the previous
    members must be gone. An interrupted call can be repeated. Raises Unavailable, also while a replacement at another
    address is in progress, because the old member there still counts towards the quorum.
    """
    await wait_for_leader(store)
    plan = plan_join(await _members(store), node_id, address, role)
    if isinstance(plan, Wait):
        raise Unavailable(
            f"nothing was changed: the member at {plan.address} is being replaced. If that does not finish, start "
            "its node, or remove the former member with `raftkv members remove`"
        )

    await store.add_member(Member(node_id, address, is_observer=plan.is_observer), timeout_s=timeout_s)
    predecessors = [member for member in await _members(store) if member["node_id"] in plan.predecessors]
    for predecessor in predecessors:
        if predecessor["reachable"]:
            raise Unavailable(f"{predecessor['node_id']} was not removed, as it still answers at {address}")
        await remove_member(store, predecessor["node_id"], force=False, timeout_s=CHANGE_S)


async def remove_member(store: Store, node_id: str, *, force: bool, timeout_s: float) -> None:
    """Remove a member. Unless `force` is set, raises InvalidRequest if the remaining ones cannot form a majority."""
    await wait_for_leader(store)
    quorum_error = "" if force else await _quorum_error_without(node_id, store)
    if quorum_error:
        raise InvalidRequest(
            f"nothing was changed: {quorum_error}. Restart or remove them first, or force the removal: "
            f"`raftkv members remove {node_id} --force`, or force=true over HTTP",
            code="too_few_left",
        )
    await store.remove_member(node_id, timeout_s=timeout_s)


async def wait_for_leader(store: Store) -> None:
    """Raise Unavailable if no leader appears in the time of an election, since no change can succeed without one."""
    clock = asyncio.get_running_loop().time
    end = clock() + _ELECTION_S
    while not (await store.status()).get("leader"):
        if clock() >= end:
            raise _no_leader(await _members(store))
        await asyncio.sleep(_POLL_INTERVAL_S)


def _no_leader(members: Members) -> Unavailable:
    """Suggest a recovery only if members are unreachable: this node may be new or removed, or an election slow."""
    unreachable = [each["node_id"] for each in members if each["reachable"] is False]
    if not unreachable:
        return Unavailable("nothing was changed: this node knows no leader. Retry, or ask another member")

    return Unavailable(
        f"nothing was changed: no leader, with {', '.join(unreachable)} unreachable. "
        "A change needs a majority: restart these nodes or, if they are lost for good, run `raftkv recover` "
        "on a survivor"
    )


async def _members(store: Store) -> Members:
    return cast("Members", msgspec.to_builtins(list(await store.members())))


def _voters(members: Members) -> Members:
    return [each for each in members if each["role"] not in ("learner", "observer")]


def _addresses(members: Members) -> dict[str, str]:
    """The addresses of voters and observers by node id."""
    return {each["node_id"]: each["address"] for each in members if each["role"] != "learner"}


def _timeout_s(query: Query, default_s: float) -> float:
    return query.seconds("timeout_s") or default_s


async def _check_demotion(store: Store, member: Member) -> None:
    """Raise InvalidRequest if `member` is to become an observer, and the other voters have no reachable quorum."""
    if not member.is_observer:
        return
    quorum_error = await _quorum_error_without(member.node_id, store)
    if quorum_error:
        raise InvalidRequest(
            f"nothing was changed: {quorum_error}. Restart or remove them first", code="too_few_left"
        )


async def _quorum_error_without(node_id: str, store: Store) -> str:
    """Return an error message if removing `node_id` would leave no reachable quorum.

    Returns "" if a quorum would remain, if no member would remain, or if `node_id` is not a voting member.
    """
    members = _voters(await _members(store))
    left = [each for each in members if each["node_id"] != node_id]
    unreachable = [each["node_id"] for each in left if each["reachable"] is False]
    is_voter = len(left) < len(members)
    reachable_count = len(left) - len(unreachable)
    if not left or not is_voter or reachable_count > len(left) // 2:
        return ""
    return (
        f"without {node_id}, {reachable_count} of {len(left)} members would be reached, too few for a "
        f"majority (unreachable: {', '.join(unreachable)})"
    )


def check_member(id_name: str, node_id: str, address_name: str, address: str) -> None:
    """Raise InvalidRequest if the id or the address is invalid. `id_name`, `address_name`: the parameters' names."""
    if not re.fullmatch(NODE_ID_PATTERN, node_id):
        raise InvalidRequest(
            f"{id_name} must have 1 to 64 letters, digits, dots, dashes and underscores", code="bad_parameter"
        )

    try:
        parsed = Address.parse(address)
    except ValueError as error:
        raise InvalidRequest(f"{address_name}: {error}", code="bad_parameter") from None

    is_well_formed = parsed.port > 0 and _HOST.fullmatch(parsed.host)
    if not is_well_formed or parsed.is_wildcard or _is_reserved(parsed.host):
        raise InvalidRequest(
            f"{address_name}: members cannot connect to {address!r}; give a reachable host and port",
            code="bad_parameter",
        )


def _is_reserved(host: str) -> bool:
    """Whether the address is unfit for a member: multicast, or link-local like a cloud's metadata service."""
    try:
        ip = ipaddress.ip_address(host)
    except ValueError:
        return False
    return ip.is_link_local or ip.is_multicast
