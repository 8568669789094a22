"""The Cluster and Maintenance services."""

from __future__ import annotations

import zlib
from collections.abc import Mapping
from struct import Struct
from typing import Any, Final

from raftkv_core.errors import InvalidRequest
from raftkv_core.interfaces.transport import Store
from raftkv_server.auth import LimitedStore
from raftkv_server.frontend.paging import Pages
from raftkv_server.frontend.requests import status_errors
from raftkv_transport_etcd.generated import etcd_pb2 as pb
from raftkv_transport_etcd.services.response_header import Node, id_of

__all__ = ["CLUSTER_VERSION", "VERSION", "Cluster", "quota_of"]

VERSION: Final = "3.6.11"
"""The etcd version that this server emulates. Clients choose paths and features by it."""
CLUSTER_VERSION: Final = "3.6.0"

_ROW_HEAD: Final = Struct(">HLQQQQ")


def quota_of(status: Mapping[str, Any]) -> int:
    """Return the equivalent of etcd's backend quota: the store's used plus free bytes."""
    return int(status["space"]["used_bytes"] + status["space"]["free_bytes"])


class Cluster:
    def __init__(self, node: Node, client_url: str) -> None:
        self._node = node
        self._client_url = client_url

    async def members(self, store: Store, _request: pb.MemberListRequest) -> pb.MemberListResponse:
        response = pb.MemberListResponse()
        urls = await store.client_urls("etcd")
        for each in await store.members():
            member_id = id_of(each.node_id)
            response.members.add(
                ID=member_id,
                name=each.node_id,
                peerURLs=[f"http://{each.address}"],
                clientURLs=[self._client_url] if member_id == self._node.member_id else urls.get(each.node_id, []),
                isLearner=each.role in ("learner", "observer"),  # clients that follow this list skip them
            )

        response.header.CopyFrom(self._node.header(0))  # etcd leaves the revision out here
        return response

    async def members_anonymous(self, request: pb.MemberListRequest, _address: str) -> pb.MemberListResponse:
        """Serve MemberList without peer URLs. As in etcd, it needs no token: clients call it before logging in."""
        response = await self.members(self._node.store, request)
        for member in response.members:
            del member.peerURLs[:]
        return response

    async def status(self, store: Store, _request: pb.StatusRequest) -> pb.StatusResponse:
        status = await store.status()
        return pb.StatusResponse(
            header=self._node.header(status["revision"]),
            version=VERSION,
            dbSize=status["space"]["file_bytes"],
            dbSizeInUse=status["space"]["used_bytes"],
            leader=id_of(status["leader"]) if status["leader"] else 0,
            raftIndex=status["commit_index"],
            raftTerm=status["term"],
            raftAppliedIndex=status["applied_index"],
            errors=status_errors(status),
            isLearner=status["role"] in ("learner", "observer"),
            storageVersion=CLUSTER_VERSION,
            dbSizeQuota=quota_of(status),
            downgradeInfo=pb.DowngradeInfo(),
        )

    async def alarm(self, store: LimitedStore, request: pb.AlarmRequest) -> pb.AlarmResponse:
        """Report this node's alarms. They clear when their cause does, so disarming is a no-op."""
        if request.action != pb.AlarmRequest.GET:
            store.require("admin")
        if request.action == pb.AlarmRequest.ACTIVATE:
            raise InvalidRequest("clients cannot raise alarms; a node raises its own", code="unimplemented")

        status = await store.status()
        response = pb.AlarmResponse(header=self._node.header(status["revision"]))
        asks_about_space = request.action == pb.AlarmRequest.GET and request.alarm in (pb.NONE, pb.NOSPACE)
        if asks_about_space and status["space"]["low"]:
            response.alarms.add(memberID=self._node.member_id, alarm=pb.NOSPACE)

        return response

    async def hash(self, store: LimitedStore, _request: pb.HashRequest) -> pb.HashResponse:
        store.require("admin")
        status = await store.status()
        return pb.HashResponse(header=self._node.header(status["revision"]), hash=int(status["digest"][-8:], 16))

    async def hash_kv(self, store: LimitedStore, request: pb.HashKVRequest) -> pb.HashKVResponse:
        """Hash this node's keys as they were at a revision, so that nodes can be compared while clients write."""
        store.require("admin")
        at = request.revision if request.revision > 0 else None
        pages = Pages(store, (b"", None), revision=at, level="stale", min_revision=self._node.newest_sent)
        checksum = 0
        async for rows in pages:
            for key, (created, modified, version, lease, value, _attributes) in rows:
                head = _ROW_HEAD.pack(len(key), len(value), created, modified, version, lease)
                checksum = zlib.crc32(value, zlib.crc32(head + key, checksum))

        compacted = store.standing().compacted or -1  # etcd's value for "never"
        return pb.HashKVResponse(
            header=self._node.header(pages.revision),
            hash=checksum,
            compact_revision=compacted,
            hash_revision=at or pages.revision,
        )

    async def defragment(self, store: LimitedStore, _request: pb.DefragmentRequest) -> pb.DefragmentResponse:
        """Do nothing: `raftkv shrink` needs a stopped node, and maintenance scripts expect success."""
        store.require("admin")
        return pb.DefragmentResponse(header=self._node.header(self._node.newest_sent))

    async def move_leader(self, store: LimitedStore, request: pb.MoveLeaderRequest) -> pb.MoveLeaderResponse:
        store.require("admin")
        members = {id_of(each.node_id): each for each in await store.members()}
        if request.targetID not in members:
            raise InvalidRequest(f"no member has the id {request.targetID:x}", code="no_such_member")
        if members[request.targetID].role != "leader":
            await store.transfer_leadership(members[request.targetID].node_id)
        return pb.MoveLeaderResponse(header=self._node.header(self._node.newest_sent))
