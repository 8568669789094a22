"""The management API of RaftKV's predecessor: `/join`, `/remove`, `/status` and `/health`."""

from __future__ import annotations

from typing import Any, Final

import msgspec
from falcon import HTTP_400, HTTP_405, HTTP_500
from falcon.asgi import Response

from raftkv_core.errors import InvalidRequest, RequestError
from raftkv_core.interfaces.transport import Store
from raftkv_core.limits import KEY_BYTES_MAX, VALUE_BYTES_MAX
from raftkv_transport_http_falcon.api.handler_context import Resource
from raftkv_transport_http_falcon.api.management.cluster import (
    ADD_S,
    CHANGE_S,
    add_member,
    check_member,
    remove_member,
    take_address,
    wait_for_leader,
)
from raftkv_transport_http_falcon.api.messages import schemas
from raftkv_transport_http_falcon.api.messages.requests import Query, Request
from raftkv_transport_http_falcon.api.messages.responses import JSON, TEXT
from raftkv_transport_http_falcon.api.route_decorators import Answer, Operation, reports, text, with_description

__all__ = ["HealthResource", "JoinResource", "RemoveResource", "StatusResource", "method_not_allowed"]

CLUSTER_ID: Final = "raftkv-cluster-id"
_CURRENT_ROLE_OR_VOTER: Final = ""
"""With this role, a member keeps its own, a replacement inherits its predecessor's, and any other node votes."""
_FORM: Final = "application/x-www-form-urlencoded"


async def method_not_allowed(_req: Request, resp: Response, **_parameters: Any) -> None:
    resp.status = HTTP_405
    resp.content_type = TEXT
    resp.data = b"Method not allowed"


class _ChangeResource(Resource):
    """Base of the legacy membership routes: GET or POST, with query or form parameters and plain-text responses."""

    @Operation("", "admin", (), changes=True)
    async def answer(self, req: Request, resp: Response) -> None:
        parameters = req.scope["query_string"]
        if req.method == "POST" and req.text_field(b"content-type").partition(";")[0].strip().lower() == _FORM:
            parameters += b"&" + req.body()

        query = Query(parameters, None)
        resp.content_type = TEXT
        try:
            await self._change(req, query, resp)
        except InvalidRequest as error:
            resp.status = HTTP_400
            resp.text = str(error)
        except RequestError as error:
            resp.status = HTTP_500
            resp.text = str(error)

    async def _change(self, req: Request, query: Query, resp: Response) -> None:
        raise NotImplementedError


class JoinResource(_ChangeResource):
    """Add the member with the id `peerID` at `peerAddress`.

    A node that already belongs to a cluster sends its id in `clusterID`. The response has this cluster's id in
    `Raftkv-Cluster-Id`. `Raftkv-Key-Bytes` and `Raftkv-Value-Bytes` say what its storage can hold. With `replace`,
    the node replaces any member at its address.
    """

    on_get = on_post = with_description(
        _ChangeResource.answer,
        what="[join the cluster](#the-management-listener), as nodes with `JOIN_ADDR` do",
        answers=(text(200, "Raftkv-Cluster-Id"), text(400), text(500)),
        parameters=("peerID", "peerAddress", "clusterID", "replace", "observerID"),
    )

    async def _change(self, req: Request, query: Query, resp: Response) -> None:
        """Check the joining node's cluster and size limits, then add it as a voter or a non-voting observer."""
        observer_id = query.text("observerID")
        address = query.text("peerAddress")
        node_id = observer_id or query.text("peerID")
        if not node_id or not address:
            raise InvalidRequest("Missing peerAddress or peerID")

        check_member("peerID", node_id, "peerAddress", address)
        cluster_id = await self._check_cluster(req.store, query.text("clusterID"))
        is_sent_by_node = "clusterID" in query
        if is_sent_by_node:
            # A script that joins on a node's behalf cannot state the node's limits, and may not retry after an error.
            await _check_sizes(req, node_id)
            await wait_for_leader(req.store)

        # An existing member may have been promoted since it was configured as an observer, so it keeps its role.
        is_new_observer = observer_id and not await _has_member_with(req.store, node_id, address)
        role = "observer" if is_new_observer else _CURRENT_ROLE_OR_VOTER
        join = take_address if query.flag("replace") else add_member
        await join(req.store, node_id, address, role, timeout_s=ADD_S)
        resp.data = b"Joined successfully"
        resp.set_header(CLUSTER_ID, cluster_id)

    async def _check_cluster(self, store: Store, theirs: str) -> str:
        """Return this cluster's id. Raises InvalidRequest if the new node belongs to another cluster."""
        mine = str((await store.status()).get("cluster_id", ""))
        if theirs and mine and theirs != mine:
            raise InvalidRequest(
                f"this is cluster {mine}, but the node belongs to {theirs}; set its cluster.id to this cluster's, "
                "or JOIN_ADDR to a member of its own cluster"
            )
        return mine


async def _has_member_with(store: Store, node_id: str, address: str) -> bool:
    """Return whether a voter or an observer has this id or this address."""
    return any(
        member.role != "learner" and (member.node_id == node_id or member.address == address)
        for member in await store.members()
    )


async def _check_sizes(req: Request, node_id: str) -> None:
    """Raise InvalidRequest unless the joining node supports the largest keys and values that this cluster allows.

    The node `node_id` states its limits in the request headers `Raftkv-Key-Bytes` and `Raftkv-Value-Bytes`. If a
    script sends neither header, the node is assumed to have the default limits.
    """
    sizes = (await req.store.status())["sizes"]
    for what, default_bytes in (("key", KEY_BYTES_MAX), ("value", VALUE_BYTES_MAX)):
        header = req.fields.get(f"raftkv-{what}-bytes".encode(), b"")
        max_bytes = int(header) if header.isdigit() and len(header) < 20 else default_bytes
        needed_bytes = sizes[f"{what}_bytes"]
        if max_bytes < needed_bytes:
            raise InvalidRequest(
                f"this cluster accepts {what}s of {needed_bytes} bytes, but {node_id} supports at most {max_bytes}: "
                "upgrade it and its storage plugin, or give it the storage lmdb"
            )


class RemoveResource(_ChangeResource):
    """Remove the member `peerID`; with `force`, even if the others cannot form a majority."""

    on_get = on_post = with_description(
        _ChangeResource.answer,
        what="remove a member",
        answers=(text(), text(400), text(500)),
        parameters=("peerID", "force"),
    )

    async def _change(self, req: Request, query: Query, resp: Response) -> None:
        node_id = query.text("peerID")
        if not node_id:
            raise InvalidRequest("Missing peerID")
        await remove_member(req.store, node_id, force=query.flag("force"), timeout_s=CHANGE_S)
        resp.data = b"Removed successfully"


class StatusResource(Resource):
    """GET: whether this node is the leader, and the leader's address."""

    @reports(
        "show whether this node is the leader, and the leader's address",
        Answer(200, {JSON: schemas.Leading}),
        right="any",
    )
    async def on_get(self, req: Request, resp: Response) -> None:
        status = await req.store.status()
        leader = status.get("leader")
        addresses = {member["node_id"]: member["address"] for member in status.get("members", ())}
        answer = {"is_leader": status.get("role") == "leader", "leader_addr": addresses.get(leader, "")}
        resp.data = msgspec.json.encode(answer)
        resp.content_type = JSON


class HealthResource(Resource):
    """GET: always `OK`."""

    @reports("respond with `OK`, as the legacy API does", text(), right="open")
    async def on_get(self, _req: Request, resp: Response) -> None:
        resp.content_type = TEXT
        resp.data = b"OK"
