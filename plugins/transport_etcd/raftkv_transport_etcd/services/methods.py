"""All methods that are served, with their paths for gRPC and for the JSON gateway."""

from __future__ import annotations

from functools import partial
from typing import Final

from raftkv_server.auth import Authenticator
from raftkv_server.frontend.shared_metrics import SharedMetrics
from raftkv_transport_etcd.generated import etcd_pb2 as pb
from raftkv_transport_etcd.plugin import EtcdSettings
from raftkv_transport_etcd.services.auth import Auth
from raftkv_transport_etcd.services.cluster_and_maintenance import Cluster
from raftkv_transport_etcd.services.health import Health
from raftkv_transport_etcd.services.kv_writes import Keys
from raftkv_transport_etcd.services.leases import Leases
from raftkv_transport_etcd.services.locks_and_elections import Locks
from raftkv_transport_etcd.services.migration_rpc import MOVE, move
from raftkv_transport_etcd.services.ranges import Ranges
from raftkv_transport_etcd.services.response_header import Node
from raftkv_transport_etcd.services.rpc_types import Method, ServerStreaming, Streaming, Unary
from raftkv_transport_etcd.services.snapshot import snapshot
from raftkv_transport_etcd.services.users import Users
from raftkv_transport_etcd.services.watches import Watches

__all__ = ["methods_of", "remedy_for"]

KV, WATCH, LEASE = "etcdserverpb.KV", "etcdserverpb.Watch", "etcdserverpb.Lease"
CLUSTER, MAINTENANCE, AUTH = "etcdserverpb.Cluster", "etcdserverpb.Maintenance", "etcdserverpb.Auth"
LOCK, ELECTION = "v3lockpb.Lock", "v3electionpb.Election"
HEALTH: Final = "grpc.health.v1.Health"

_REMEDIES: Final = {
    (
        f"/{AUTH}/AuthDisable",
        "/v3/auth/disable",
    ): "authentication cannot be disabled by the API; change `access` in the configuration of each node",
    (f"/{CLUSTER}/", "/v3/cluster/"): "members cannot be changed here; use `raftkv members`",
    (f"/{MAINTENANCE}/Downgrade", "/v3/maintenance/downgrade"): (
        "this is RaftKV, which has no etcd version to downgrade; to return to an older release, install it again, "
        "and after `raftkv finish-upgrade` also run `raftkv restore` with a backup that it made"
    ),
}


def methods_of(
    node: Node, authenticator: Authenticator, settings: EtcdSettings, metrics: SharedMetrics
) -> list[Method]:
    ranges = Ranges(node, settings.answers_bytes_max)
    keys = Keys(node, settings.txn_operations_max)
    leases = Leases(node)
    health = Health(node, settings.streams_max)
    watches = Watches(node, settings, metrics)
    locks = Locks(node, leases)
    cluster = Cluster(node, settings.client_url)
    auth = Auth(node, authenticator, settings)
    return [
        Unary(f"{KV}/Range", "kv/range", pb.RangeRequest, ranges.range),
        ServerStreaming(f"{KV}/RangeStream", "", pb.RangeRequest, pb.RangeStreamResponse, ranges.stream),
        Unary(f"{KV}/Put", "kv/put", pb.PutRequest, keys.put, "write"),
        Unary(f"{KV}/DeleteRange", "kv/deleterange", pb.DeleteRangeRequest, keys.delete_range, "write"),
        Unary(f"{KV}/Txn", "kv/txn", pb.TxnRequest, keys.txn, "write"),
        Unary(f"{KV}/Compact", "kv/compaction", pb.CompactionRequest, keys.compact, "write"),
        Streaming(f"{WATCH}/Watch", "watch", pb.WatchRequest, pb.WatchResponse, watches.serve),
        Unary(f"{LEASE}/LeaseGrant", "lease/grant", pb.LeaseGrantRequest, leases.grant, "write"),
        Unary(f"{LEASE}/LeaseRevoke", "lease/revoke kv/lease/revoke", pb.LeaseRevokeRequest, leases.revoke, "write"),
        Streaming(
            f"{LEASE}/LeaseKeepAlive",
            "lease/keepalive",
            pb.LeaseKeepAliveRequest,
            pb.LeaseKeepAliveResponse,
            leases.keep_alive,
        ),
        Unary(
            f"{LEASE}/LeaseTimeToLive",
            "lease/timetolive kv/lease/timetolive",
            pb.LeaseTimeToLiveRequest,
            leases.time_to_live,
        ),
        Unary(f"{LEASE}/LeaseLeases", "lease/leases kv/lease/leases", pb.LeaseLeasesRequest, leases.leases),
        Unary(
            f"{CLUSTER}/MemberList",
            "cluster/member/list",
            pb.MemberListRequest,
            cluster.members,
            answer_anonymous=cluster.members_anonymous,
        ),
        Unary(f"{MAINTENANCE}/Status", "maintenance/status", pb.StatusRequest, cluster.status),
        Unary(f"{MAINTENANCE}/Alarm", "maintenance/alarm", pb.AlarmRequest, cluster.alarm),
        Unary(f"{MAINTENANCE}/Hash", "maintenance/hash", pb.HashRequest, cluster.hash),
        Unary(f"{MAINTENANCE}/HashKV", "maintenance/hashkv", pb.HashKVRequest, cluster.hash_kv),
        Unary(f"{MAINTENANCE}/Defragment", "maintenance/defragment", pb.DefragmentRequest, cluster.defragment),
        ServerStreaming(
            f"{MAINTENANCE}/Snapshot", "maintenance/snapshot", pb.SnapshotRequest, pb.SnapshotResponse, snapshot
        ),
        Unary(
            f"{MAINTENANCE}/MoveLeader",
            "maintenance/transfer-leadership",
            pb.MoveLeaderRequest,
            cluster.move_leader,
            "write",
        ),
        Unary(
            f"{AUTH}/Authenticate",
            "auth/authenticate",
            pb.AuthenticateRequest,
            None,
            answer_anonymous=auth.authenticate,
        ),
        Unary(f"{AUTH}/AuthStatus", "auth/status", pb.AuthStatusRequest, None, answer_anonymous=auth.status),
        Unary(f"{AUTH}/AuthEnable", "auth/enable", pb.AuthEmptyRequest, auth.enable),
        *_methods_for_users(Users(node, authenticator)),
        Unary(f"{LOCK}/Lock", "lock/lock", pb.LockRequest, locks.lock, "wait"),
        Unary(f"{LOCK}/Unlock", "lock/unlock", pb.UnlockRequest, locks.unlock, "write"),
        Unary(f"{ELECTION}/Campaign", "election/campaign", pb.CampaignRequest, locks.campaign, "wait"),
        Unary(f"{ELECTION}/Proclaim", "election/proclaim", pb.ProclaimRequest, locks.proclaim, "write"),
        Unary(f"{ELECTION}/Leader", "election/leader", pb.LeaderRequest, locks.leader),
        Streaming(f"{ELECTION}/Observe", "election/observe", pb.LeaderRequest, pb.LeaderResponse, locks.observe),
        Unary(f"{ELECTION}/Resign", "election/resign", pb.ResignRequest, locks.resign, "write"),
        Unary(MOVE, "", pb.MoveRequest, partial(move, node, settings.txn_operations_max), "write"),
        Unary(f"{HEALTH}/Check", "", pb.HealthCheckRequest, None, answer_anonymous=health.check),
        ServerStreaming(f"{HEALTH}/Watch", "", pb.HealthCheckRequest, pb.HealthCheckResponse, None, health.watch),
    ]


def _methods_for_users(users: Users) -> list[Method]:
    return [
        Unary(f"{AUTH}/UserAdd", "auth/user/add", pb.AuthUserAddRequest, users.add, "write"),
        Unary(f"{AUTH}/UserGet", "auth/user/get", pb.AuthNameRequest, users.get),
        Unary(f"{AUTH}/UserList", "auth/user/list", pb.AuthEmptyRequest, users.list_users),
        Unary(f"{AUTH}/UserDelete", "auth/user/delete", pb.AuthNameRequest, users.delete, "write"),
        Unary(
            f"{AUTH}/UserChangePassword",
            "auth/user/changepw",
            pb.AuthUserChangePasswordRequest,
            users.change_password,
            "write",
        ),
        Unary(f"{AUTH}/UserGrantRole", "auth/user/grant", pb.AuthUserGrantRoleRequest, users.grant_role, "write"),
        Unary(f"{AUTH}/UserRevokeRole", "auth/user/revoke", pb.AuthUserRevokeRoleRequest, users.revoke_role, "write"),
        Unary(f"{AUTH}/RoleAdd", "auth/role/add", pb.AuthNameRequest, users.add_role, "write"),
        Unary(f"{AUTH}/RoleGet", "auth/role/get", pb.AuthRoleRequest, users.get_role),
        Unary(f"{AUTH}/RoleList", "auth/role/list", pb.AuthEmptyRequest, users.list_roles),
        Unary(f"{AUTH}/RoleDelete", "auth/role/delete", pb.AuthRoleRequest, users.delete_role, "write"),
        Unary(
            f"{AUTH}/RoleGrantPermission",
            "auth/role/grant",
            pb.AuthRoleGrantPermissionRequest,
            users.grant_permission,
            "write",
        ),
        Unary(
            f"{AUTH}/RoleRevokePermission",
            "auth/role/revoke",
            pb.AuthRoleRevokePermissionRequest,
            users.revoke_permission,
            "write",
        ),
    ]


def remedy_for(path: str) -> str:
    """Return advice for callers of an unsupported etcd method; "" for any other path."""
    return next((remedy for starts, remedy in _REMEDIES.items() if path.startswith(starts)), "")
