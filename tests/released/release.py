"""What a release is asked, and how `make freeze` records its data directories, its backups, and its answers.

The tests here ask today's code the same.

Each directory is packed as its node left it, without `run/`, which is made anew at each start. Then the release opens
it once more, and its answers are noted.
"""

from __future__ import annotations

import base64
import hashlib
import json
import lzma
import subprocess
import sys
import tempfile
from collections.abc import Mapping, Sequence
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from typing import Any

from raftkv_core import commands
from raftkv_core.commands.typed.migration import MovedKey, MovedName
from raftkv_testing.deployment import DEADLINE_S, Answer, Deployment, wait_for
from tests.support.cluster import EtcdNode
from tests.support.commands import raftkv
from tests.support.options import Options, section, set_options

SETTINGS = {
    "log.segment_bytes": 16 << 20,
    **section(
        "cluster.settings", history_revisions=40, tick_ms=100, dedupe_ttl_ms=86_400_000, dedupe_bytes=1_000_000
    ),
}
"""Little history, so that some is compacted; a clock that ticks often, so that the log has ticks."""

LAZY = {"limits.commit_delay_ms": 10_000}
"""What is written and not read stays in the log alone."""

JSON = {"Content-Type": "application/json"}

Request = tuple[str, str, str, Mapping[str, str]]
"""Method, path, body and headers."""

ADMIN = "the-token-of-the-file"
EVERYTHING = {"key": b"\0", "range_end": b"\0"}
FORMAT = 10
"""The newest format whose features this file asks about."""


def for_gateway(message: Any) -> bytes:
    return json.dumps(message, default=lambda data: base64.b64encode(data).decode()).encode()


class ReleaseNode(EtcdNode):
    """Also serves etcd's port, which asks for a token, so that names can write there. HTTP is open."""

    def __init__(self, folder: Path, *, options: Options | None = None, **arguments: Any) -> None:
        self.tokens: dict[str, dict[str, str]] = {}
        """By round of `write`: the token of its name, and one that was removed. The store has only their hashes."""
        tokens = folder / "tokens"
        etcd = section("transport.etcd", advertise="node1.example:2379", token_file=tokens)
        http = section("transport.http", insecure=True, management_insecure=True)
        super().__init__(folder, options={**etcd, **http, **(options or {})}, **arguments)
        tokens.touch(0o600)
        tokens.write_text(ADMIN)

    def is_etcd_ready(self) -> bool:
        try:
            return b"node1.example" in self.call("cluster/member/list", {}).body
        except OSError:
            return False

    def call(self, method: str, message: Any, token: str = ADMIN) -> Answer:
        """Calls the JSON gateway."""
        return self.request(
            "POST", f"/v3/{method}", for_gateway(message), {"Authorization": token}, port=self.etcd_port
        )

    def called(self, method: str, message: Any, token: str = ADMIN) -> Any:
        answer = self.call(method, message, token)
        assert answer.status == 200, (method, answer)
        return answer.json()

    def manage(self, method: str, path: str, document: Any = None) -> Any:
        answer = ask(self, (method, path, json.dumps(document) if document else "", JSON), self.management_port)
        assert answer.status < 300, (path, answer)
        return answer.json() if answer.body else None


# ---------------------------------------------------------------- data


def retried(round_: str) -> list[Request]:
    """What a client may send again: it is applied once."""
    transaction = {
        "compare": [{"key": "once", "target": "version", "operator": "=", "value": 1}],
        "then": [{"op": "put", "key": "txn", "value": round_}, {"op": "get", "key": "once"}],
        "else": [{"op": "delete", "key": "once"}],
    }
    return [
        ("PUT", "/v1/kv/once", round_, {"Idempotency-Key": f"{round_}-put"}),
        ("DELETE", "/v1/kv?prefix=range/", "", {"Idempotency-Key": f"{round_}-delete"}),
        ("POST", "/v1/txn", json.dumps(transaction), {"Idempotency-Key": f"{round_}-txn", **JSON}),
    ]


def claimed(round_: str) -> list[Request]:
    """Locks, elections and semaphores."""
    return [
        ("POST", f"/v1/{name}&ttl_s=86400", "", {})
        for name in (
            f"locks/{round_}?holder=a",
            f"elections/{round_}?holder=%C3%BC",
            f"semaphores/places?holders=9&holder={round_}",
        )
    ]


def leased(round_: str) -> list[Request]:
    """What format 3 brought besides: leases, counters, and writes that a client makes in turn."""
    transaction = {
        "then": [
            {"op": "put", "key": f"leased/txn/{round_}", "value": "x", "ttl_s": 86_400},
            {"op": "add", "key": "visits", "delta": -2},
        ]
    }
    return [
        ("POST", "/v1/leases?ttl_s=86400", "", {"Idempotency-Key": f"{round_}-lease"}),
        ("PUT", f"/v1/kv/leased/{round_}?ttl_s=90000.5", "x", {"Idempotency-Key": f"{round_}-leased"}),
        ("POST", "/v1/counters/visits?add=5", "", {"Idempotency-Key": f"{round_}-add"}),
        ("POST", "/v1/txn", json.dumps(transaction), {"Idempotency-Key": f"{round_}-leased-txn", **JSON}),
        ("POST", "/v1/counters/turns", "", {"Idempotency-Key": f"{round_};turn=1"}),
        ("POST", "/v1/counters/turns", "", {"Idempotency-Key": f"{round_};turn=2"}),
    ]


def revoke_many(node: ReleaseNode) -> None:
    """Revokes a lease with more keys than one command of this release deletes."""
    node.called("lease/grant", {"ID": 99, "TTL": 86_400})
    for first in range(0, 1_200, 120):
        puts = [{"request_put": {"key": b"many/%d" % key, "lease": 99}} for key in range(first, first + 120)]
        node.called("kv/txn", {"success": puts})
    node.called("lease/revoke", {"ID": 99})
    wait_for(lambda: not node.request("GET", "/v1/kv?prefix=many/").json()["rows"], "the end of its keys")


def compact_at_deletes(node: ReleaseNode) -> None:
    """The compacted revision is one that deleted keys, which a watch from there misses in this release."""
    deleted = node.called("kv/deleterange", {"key": b"key5", "range_end": b"key7"})
    assert deleted["deleted"] == "2"
    node.called("kv/compaction", {"revision": deleted["header"]["revision"]})


def write_by_name(node: ReleaseNode, round_: str) -> None:
    """What format 4 brought: a name with tokens, its lease with keys, and a wide transaction."""
    path = f"/v1/names/{round_}"
    rules = {"read": ["key*", "withdrawn"], "write": [f"{round_}/*"], "metrics": True, "subject": f"cn-{round_}"}
    removed, kept = node.manage("POST", path, rules), node.manage("POST", path)
    node.manage("DELETE", f"{path}?id={removed['id']}&read=withdrawn")
    node.manage("POST", "/v1/names/gone", {"admin": True})
    node.manage("DELETE", "/v1/names/gone")
    node.tokens[round_] = {"kept": kept["token"], "removed": removed["token"]}
    token, prefix = kept["token"], f"{round_}/".encode()
    own = {"key": prefix, "range_end": prefix + b"z"}
    lease = node.called("lease/grant", {"TTL": 86_400}, token)["ID"]
    for key in (b"a", b"b", b"c", b"d"):
        node.called("kv/put", {"key": prefix + key, "value": key, "lease": lease}, token)
    nested = [
        {"request_put": {"key": prefix + b"a", "value": b"kept its lease", "ignore_lease": True}},
        {"request_put": {"key": prefix + b"b", "ignore_value": True}},
        {"request_delete_range": {"key": prefix + b"d", "range_end": prefix + b"e", "prev_kv": True}},
    ]
    wide = {
        "compare": [{**own, "target": "VERSION", "result": "GREATER", "version": 0}],
        "success": [{"request_txn": {"success": nested}}, {"request_range": own}],
    }
    assert node.called("kv/txn", wide, token)["succeeded"]


LONG_KEY = "long/" + "k" * 4_000


def write_with_times(node: ReleaseNode, round_: str) -> None:
    """What format 5 brought: a long key, a large value, a token that expires, a delete with its writer, a revert, and
    the times of all these."""
    node.manage("POST", f"/v1/names/{round_}", {"ttl_s": 1_500_000_000})
    assert ask(node, ("PUT", f"/v1/kv/{LONG_KEY}", round_, {})).status == 204
    assert ask(node, ("PUT", "/v1/kv/large", round_.ljust(1_200_000), {})).status == 204
    deleted = node.called("kv/deleterange", {"key": f"{round_}/c".encode()}, node.tokens[round_]["kept"])
    revision = int(deleted["header"]["revision"])
    assert ask(node, ("PUT", "/v1/kv/undone", round_, {})).status == 204
    assert (
        ask(node, ("POST", f"/v1/revert?prefix=undone&to={revision}&revision={revision + 1}", "", {})).status == 200
    )


def write_with_limits(node: ReleaseNode, round_: str) -> None:
    """What format 6 brought: quotas, of which one is full, limits on a name, and the right to take backups."""
    requests: list[Request] = [
        ("PUT", f"/v1/quotas?prefix={round_}/", '{"keys_max": 100, "bytes_max": 5000}', JSON),
        ("PUT", "/v1/quotas?prefix=full/", '{"keys_max": 1}', JSON),
        ("PUT", "/v1/kv/full/a", round_, {}),
        ("PUT", "/v1/quotas?prefix=gone/", '{"bytes_max": 1}', JSON),
        ("DELETE", "/v1/quotas?prefix=gone/", "", {}),
    ]
    for request in requests:
        assert ask(node, request).status < 300, request
    node.manage("PATCH", f"/v1/limits/{round_}", {"writes": 5_000, "reads": 90_000, "watches": 7, "leases": 9})
    node.manage("PATCH", f"/v1/limits/{round_}", {"watches": None})
    for name in (round_, f"{round_}-backups"):
        node.manage("POST", f"/v1/names/{name}", {"backup": True})
    node.manage("DELETE", f"/v1/names/{round_}?backup=true")


def skip_revisions(node: ReleaseNode) -> None:
    """What format 7 brought besides the checksums of rows: a new store goes on at a later revision."""
    assert node.served("POST", "/v1/revision?revision=5000").json() == {"revision": 5_000}


MOVED_LOGIN = {"name": "moved", "password": "the password in etcd"}


def move_from_etcd(node: ReleaseNode) -> None:
    """What format 8 brought: keys with etcd's revisions, a lease, a user with a password, and its login."""
    import bcrypt
    import grpc
    from raftkv_transport_etcd.generated.etcd_pb2 import MoveRequest
    from raftkv_transport_etcd.migration import MOVE

    password_hash = bcrypt.hashpw(MOVED_LOGIN["password"].encode(), bcrypt.gensalt(4)).decode()
    steps = [
        commands.move_copy("etcd", 4_999, [MovedKey(b"moved/a", b"copied", 0, 7, 90, 3)], is_last=True),
        commands.move_leases("etcd", {77: 86_400_000}),
        commands.move_replay("etcd", 5_000, [MovedKey(b"moved/b", b"replayed", 77, 5_000, 5_000, 1)]),
        commands.move_names("etcd", [MovedName("moved", write=["moved/*"], password_hash=password_hash)], 1),
        commands.move_end("etcd", 5_000),
    ]
    wait_for(lambda: node.status()["format"] >= 8, "the format of a new store")
    with grpc.insecure_channel(f"127.0.0.1:{node.etcd_port}") as channel:
        propose = channel.unary_unary(f"/{MOVE}", MoveRequest.SerializeToString)
        propose(MoveRequest(commands=steps), metadata=[("token", ADMIN)], timeout=DEADLINE_S)
    wait_for(lambda: node.call("auth/authenticate", MOVED_LOGIN).status == 200, "the moved user at the worker")
    node.tokens["moved"] = {"kept": node.called("auth/authenticate", MOVED_LOGIN)["token"]}


def write_with_roles(node: ReleaseNode, round_: str) -> None:
    """What format 9 added: a user with a password, one role that the user has, and one that was deleted."""
    user = f"{round_}-by-role"
    node.called("auth/user/add", {"name": user, "password": "a password"})
    for role in (f"{round_}-role", "deleted"):
        node.called("auth/role/add", {"name": role})
        node.called("auth/role/grant", {"name": role, "perm": {"permType": "READWRITE", **EVERYTHING}})
        node.called("auth/user/grant", {"user": user, "role": role})
    node.called("auth/role/delete", {"role": "deleted"})
    node.tokens[user] = {"kept": node.manage("POST", f"/v1/names/{user}")["token"]}


def take_over_lease(node: ReleaseNode, round_: str) -> None:
    """What format 10 added: a lease without an owner passes to the user that attaches a key."""
    lease = node.called("lease/grant", {"TTL": 86_400})["ID"]
    for token in (ADMIN, node.tokens[f"{round_}-by-role"]["kept"]):
        node.called("kv/put", {"key": f"taken-over/{round_}".encode(), "lease": lease}, token)


def write(node: ReleaseNode, round_: str) -> None:
    """Some of everything."""
    text = {"Content-Type": "text/plain"}
    for request in claimed(round_):
        assert ask(node, request).status == 200, request
    revoke_many(node)
    for number in range(30):
        assert ask(node, ("PUT", f"/v1/kv/key{number % 7}", f"{round_} {number}", text)).status == 204
    compact_at_deletes(node)
    write_by_name(node, round_)
    write_with_times(node, round_)
    write_with_limits(node, round_)
    write_with_roles(node, round_)
    take_over_lease(node, round_)
    requests: list[Request] = [
        ("PUT", "/v1/kv/%FF%00%2F", "\x00\x01", {}),
        *(("PUT", f"/v1/kv/range/{key}", round_, {}) for key in "abc"),
        *retried(round_),
        *leased(round_),
        ("DELETE", "/v1/kv/key3", "", {}),
        ("PUT", f"/v1/kv/{round_}", "", {}),
    ]
    for request in requests:
        assert ask(node, request).status in (200, 204), request
    last = f"/v1/history/{round_}"
    wait_for(lambda: node.request("GET", last).json()["versions"][0].get("time"), "the time of the last change")


def ask(node: Deployment, request: Request, port: int | None = None) -> Answer:
    method, path, body, headers = request
    return node.request(method, path, body.encode() if body else None, headers, port=port)


def answers(node: ReleaseNode, rounds: Sequence[str], *, form: int = FORMAT) -> dict[str, Any]:
    """What the node says of its data, and to clients that ask again after these rounds of `write`. `form`: the format
    of the release that wrote it."""
    status = node.status()
    compacted, revision = status["compacted_revision"], status["revision"]
    paths = [
        "/v1/kv?limit=1000&count=true",
        f"/v1/kv?limit=1000&revision={revision - 9}",
        f"/v1/kv?limit=1000&revision={compacted + 1}",
        f"/v1/changes?after={compacted}&limit=1000&previous=true",
    ]
    again = [ask(node, request) for round_ in rounds for request in retried(round_)]
    more = {} if form < 3 else answers_on_leases(node, rounds)
    if form >= 4:
        more |= answers_on_names(node)
    if form >= 5:
        keys = (LONG_KEY, "undone", f"{rounds[-1]}/c")
        more["versions"] = [node.request("GET", f"/v1/history/{key}").json() for key in keys]
    if form >= 6:
        more |= answers_on_quotas(node)
    if form >= 9:
        more["roles"] = node.manage("GET", "/v1/roles")["roles"]
    assert node.status()["revision"] == revision, "a retry was carried out again"
    facts = ("cluster_id", "history_id", "node_id", "revision", "compacted_revision", "digest")
    return {
        "rounds": list(rounds),
        "status": {fact: status[fact] for fact in facts},
        "reads": {path: read(node, path) for path in paths},
        "again": [[answer.status, answer.headers.get("etag"), answer.body.decode()] for answer in again],
        **more,
    }


def read(node: Deployment, path: str) -> Any:
    """The JSON there, with a hash in place of each large value."""

    def shorten(fields: dict[str, Any]) -> dict[str, Any]:
        large = [name for name, value in fields.items() if isinstance(value, str) and len(value) > 100_000]
        return fields | {name: hashlib.sha256(fields[name].encode()).hexdigest() for name in large}

    return json.loads(node.request("GET", path).body, object_hook=shorten)


def answers_on_leases(node: Deployment, rounds: Sequence[str]) -> dict[str, Any]:
    """The same of what format 3 brought."""
    leases = node.request("GET", "/v1/leases?limit=1000").json()["leases"]
    paths = [f"/v1/leases/{lease['lease']}" for lease in leases]
    paths += [
        "/v1/semaphores/places",
        *(f"/v1/{kind}/{round_}" for kind in ("locks", "elections") for round_ in rounds),
    ]
    again = [ask(node, request) for round_ in rounds for request in leased(round_)]
    return {
        "leases": {path: comparable(node.request("GET", path).json()) for path in paths},
        "leases again": [[answer.status, answer.headers.get("raftkv-lease"), said(answer)] for answer in again],
    }


def answers_on_names(node: ReleaseNode) -> dict[str, Any]:
    """The same of what format 4 brought: the names, and what each token gets for its own keys and for all."""
    reads = {}
    for round_, pair in node.tokens.items():
        own = {"key": f"{round_}/".encode(), "range_end": f"{round_}0".encode()}
        for kind, token in pair.items():
            for what, keys in (("own", own), ("all", EVERYTHING)):
                answer = node.call("kv/range", keys, token)
                reads[f"{round_} {kind} {what}"] = [answer.status, answer.json().get("kvs")]
        reads[f"{round_} leases"] = node.called("lease/leases", {}, pair["kept"]).get("leases")
    members = node.called("cluster/member/list", {})["members"]
    return {
        "tokens": dict(node.tokens),
        "names": node.manage("GET", "/v1/names")["names"],
        "by names": reads,
        "advertised": [member["clientURLs"] for member in members],
    }


def answers_on_quotas(node: Deployment) -> dict[str, Any]:
    """The same of what format 6 brought. Limits and the right to take backups are among the names."""
    return {
        "quotas": node.request("GET", "/v1/quotas").json()["quotas"],
        "beyond a quota": said(node.request("PUT", "/v1/kv/full/b", b"x")),
    }


# ---------------------------------------------------------------- the HTTP API

TRANSACTION = json.dumps(
    {
        "compare": [{"key": "a", "target": "value", "operator": "=", "value": "2"}],
        "then": [
            {"op": "put", "key": "t", "value_base64": "AP8=", "content_type": "x/y"},
            {"op": "get", "key": "a", "end": "c", "limit": 1},
            {"op": "delete", "key": "b"},
        ],
    }
)

CONVERSATION: list[Request] = [
    ("PUT", "/v1/kv/a", "1", {"Content-Type": "text/plain"}),
    ("PUT", "/v1/kv/a", "2", {"If-Match": '"1"'}),
    ("PUT", "/v1/kv/a", "3", {"If-Match": '"1"'}),
    ("PUT", "/v1/kv/a", "3", {"If-None-Match": "*"}),
    ("PUT", "/v1/kv/b", "x", {"Idempotency-Key": "k"}),
    ("PUT", "/v1/kv/b", "x", {"Idempotency-Key": "k"}),
    ("PUT", "/v1/kv/b", "y", {"Idempotency-Key": "k"}),
    ("GET", "/v1/kv/a", "", {}),
    ("GET", "/v1/kv/a", "", {"If-None-Match": '"2"'}),
    ("GET", "/v1/kv/a?revision=1&level=lease&timeout_s=60", "", {}),
    ("GET", "/v1/kv/a?min_revision=2&level=stale", "", {}),
    ("HEAD", "/v1/kv/a", "", {}),
    ("GET", "/v1/kv/none", "", {}),
    ("GET", "/v1/kv/a?revision=99", "", {}),
    ("GET", "/v1/kv/a?levle=stale", "", {}),
    ("POST", "/v1/kv/a", "", {}),
    ("POST", "/v1/txn", TRANSACTION, JSON),
    ("POST", "/v1/txn", TRANSACTION, {**JSON, "Idempotency-Key": "t"}),
    ("POST", "/v1/txn", "{", JSON),
    ("GET", "/v1/kv?start=a&end=z&limit=1&keys_only=true&count=true", "", {}),
    ("GET", "/v1/kv?prefix=&reverse=true&after=t", "", {}),
    ("GET", "/v1/changes?after=0&previous=true&prefix=a", "", {}),
    ("GET", "/v1/changes?after=99", "", {}),
    ("DELETE", "/v1/kv/b", "", {}),
    ("DELETE", "/v1/kv/a", "", {}),
    ("DELETE", "/v1/kv", "", {}),
    ("DELETE", "/v1/kv?all=true", "", {}),
    ("GET", "/v1/status", "", {}),
    ("GET", "/livez", "", {}),
    ("GET", "/readyz", "", {}),
    ("GET", "/health", "", {}),
    ("GET", "/version", "", {}),
    ("GET", "/nowhere", "", {}),
    ("OPTIONS", "/v1/kv", "", {}),
    ("POST", "/insert-val", "\x03", {"Content-Type": "application/msgpack"}),
    ("POST", "/insert-val", "", {"Content-Type": "text/plain"}),
    ("GET", "/get-val?key=none", "", {}),
    # From here on, and at the end of MANAGEMENT: what the first release did not have.
    ("PUT", "/v1/kv/m/1", "1", {}),
    ("PUT", "/v1/kv/m/2", "2", {}),
    ("PUT", "/v1/kv/m/1", "x", {"If-Match": '"99"'}),
    ("GET", "/v1/kv/m/1", "", {"If-Match": '"99"'}),
    ("GET", "/v1/kv/m/1?level=stale&max_lag_ms=600000", "", {}),
    ("GET", "/v1/kv?prefix=m/&level=stale&max_lag_ms=600000", "", {}),
    ("DELETE", "/v1/kv?prefix=m/&limit=1", "", {}),
    ("DELETE", "/v1/kv?prefix=m/&limit=9", "", {}),
    ("POST", "/v1/txn", '{"then": [], "then": []}', JSON),
    ("GET", "/v1/watch?after=99", "", {}),
    ("GET", "/v1/members", "", {}),
    # From here on: what the second did not have.
    ("POST", "/v1/leases?ttl_s=600", "", {"Idempotency-Key": "lease"}),
    ("POST", "/v1/leases", "", {}),
    ("GET", "/v1/leases", "", {}),
    ("PUT", "/v1/kv/l/1?ttl_s=600", "1", {"Idempotency-Key": "leased"}),
    ("GET", "/v1/kv/l/1", "", {}),
    ("PUT", "/v1/kv/l/2?lease=5d1c", "1", {}),
    ("POST", "/v1/leases/5d1c", "", {}),
    ("POST", "/v1/leases/keepalive", '{"leases": ["5d1c"]}', JSON),
    ("GET", "/v1/leases/5d1c", "", {}),
    ("DELETE", "/v1/leases/5d1c", "", {}),
    ("POST", "/v1/locks/job?ttl_s=600&holder=a", "", {"Idempotency-Key": "lock"}),
    ("POST", "/v1/locks/job", "", {}),
    ("GET", "/v1/locks/job", "", {}),
    ("DELETE", "/v1/locks/job?lease=5d1c", "", {}),
    ("DELETE", "/v1/locks/job", "", {}),
    ("POST", "/v1/elections/db?ttl_s=600&holder=a", "", {"Idempotency-Key": "election"}),
    ("GET", "/v1/elections/db?after=0&wait_s=60", "", {}),
    ("POST", "/v1/semaphores/places", "", {}),
    ("POST", "/v1/semaphores/places?holders=2&ttl_s=600", "", {"Idempotency-Key": "place"}),
    ("GET", "/v1/semaphores/places", "", {}),
    ("POST", "/v1/counters/c?add=-5", "", {"Idempotency-Key": "name;turn=1"}),
    ("POST", "/v1/counters/c", "", {"Idempotency-Key": "name;turn=2"}),
    ("POST", "/v1/counters/c", "", {"Idempotency-Key": "name;turn=2"}),
    ("POST", "/v1/counters/c", "", {"Idempotency-Key": "name;turn=1"}),
    ("POST", "/v1/counters/a/b", "", {}),
    ("PUT", "/v1/kv/l/3", "x", {}),
    ("POST", "/v1/counters/l/3", "", {}),
    ("POST", "/v1/txn", '{"then": [{"op": "add", "key": "c", "delta": 2}]}', JSON),
    ("GET", "/v1/kv?delimiter=/&keys_only=true", "", {}),
    ("GET", "/v1/changes?after=0&limit=1&wait_s=60", "", {}),
    ("GET", "/v1/export?prefix=l/", "", {}),
    ("POST", "/v1/import", '{"key": "i", "value": "1"}\n', {"Content-Type": "application/x-ndjson"}),
    # From here on: what the fourth did not have.
    ("GET", "/v1/history/m/1", "", {}),
    ("GET", "/v1/history/none", "", {}),
    ("GET", "/v1/revision?time=yesterday", "", {}),
    ("GET", "/v1/revert?prefix=m/&to=8", "", {}),
    ("POST", "/v1/revert?prefix=m/&to=8&revision=10", "", {}),
    ("GET", "/v1/search?contains=L/", "", {}),
    ("GET", "/v1/locks", "", {}),
    ("GET", "/v1/elections", "", {}),
    ("GET", "/v1/semaphores", "", {}),
    ("GET", "/v1/whoami", "", {}),
    ("PUT", f"/v1/kv/{'k' * 481}", "1", {}),
    ("GET", f"/v1/kv/{'k' * 481}", "", {}),
    # From here on: what the fifth did not have.
    ("PUT", "/v1/quotas?prefix=q/", '{"keys_max": 1, "bytes_max": 100}', JSON),
    ("PUT", "/v1/quotas?prefix=q/", '{"bytes_max": null}', JSON),
    ("PUT", "/v1/quotas?prefix=q/", '{"kyes_max": 1}', JSON),
    ("PUT", "/v1/kv/q/1", "needle", {}),
    ("PUT", "/v1/kv/q/2", "2", {}),
    ("GET", "/v1/quotas", "", {}),
    ("GET", "/v1/usage?prefix=q/", "", {}),
    ("DELETE", "/v1/quotas?prefix=q/", "", {}),
    ("DELETE", "/v1/quotas?prefix=q/", "", {}),
    ("GET", "/v1/search?contains=needle&values=true", "", {}),
    # From here on: what the sixth did not have.
    ("POST", "/v1/check", TRANSACTION, JSON),
    ("POST", "/v1/check", '{"tehn": []}', JSON),
    ("POST", "/v1/revision?revision=5000", "", {}),
    ("POST", "/v1/revision", "", {}),
    ("POST", "/v1/exchange", "", {}),
    ("POST", "/v1/scrub", "", {}),
]
"""To a new node, in this order."""

MANAGEMENT: list[Request] = [
    ("GET", "/status", "", {}),
    ("GET", "/health", "", {}),
    ("GET", "/join", "", {}),
    ("GET", "/join?peerID=node2&peerAddress=127.0.0.1:9", "", {}),
    ("PUT", "/join", "", {}),
    ("GET", "/v1/settings", "", {}),
    ("PUT", "/v1/settings", '{"history_revisions": 7}', JSON),
    ("PUT", "/v1/settings", '{"history_revision": 7}', JSON),
    ("PUT", "/v1/settings", '{"tick_ms": 7}', JSON),
    ("GET", "/v1/settings", "", {}),
    ("GET", "/v1/members", "", {}),
    ("POST", "/v1/members?node_id=node2&address=127.0.0.1:9", "", {}),
    ("DELETE", "/v1/members?node_id=node2", "", {}),
    ("POST", "/v1/leader", "", {}),
    # From here on: what the third did not have.
    ("GET", "/v1/names", "", {}),
    ("POST", "/v1/names/red", '{"read": ["config/*"], "write": ["red/*", "x"], "token": false}', JSON),
    ("POST", "/v1/names/boss", '{"admin": true, "metrics": true, "subject": "cn", "token": false}', JSON),
    ("POST", "/v1/names/red", '{"raed": []}', JSON),
    ("POST", "/v1/names/not%20a%20name", "", {}),
    ("GET", "/v1/can?name=red&right=write&key=red/1", "", {}),
    ("GET", "/v1/can?name=red&right=write&key=config/1", "", {}),
    ("GET", "/v1/can?name=nobody&right=read&key=a", "", {}),
    ("DELETE", "/v1/names/red?write=x", "", {}),
    ("GET", "/v1/names", "", {}),
    ("POST", "/v1/names/red", "", {}),
    ("DELETE", "/v1/names/red?id=00", "", {}),
    ("DELETE", "/v1/names/boss?admin=true&subject=true", "", {}),
    ("DELETE", "/v1/names/red", "", {}),
    ("DELETE", "/v1/names/red", "", {}),
    # From here on: what the fourth did not have.
    ("POST", "/v1/names/brief", '{"ttl_s": 600, "token": false}', JSON),
    ("POST", "/v1/upgrade", "", {}),
    # From here on: what the fifth did not have.
    ("POST", "/v1/names/saver", '{"backup": true, "read": ["a"], "token": false}', JSON),
    ("PATCH", "/v1/limits/saver", '{"writes": 200, "leases": 10}', JSON),
    ("PATCH", "/v1/limits/saver", '{"writes": null}', JSON),
    ("PATCH", "/v1/limits/saver", '{"writes": -1}', JSON),
    ("PATCH", "/v1/limits/nobody", '{"writes": 200}', JSON),
    ("DELETE", "/v1/names/saver?backup=true", "", {}),
    # From here on: what the sixth did not have.
    ("POST", "/v1/scrub", "", {}),
    # From here on: what the eighth did not have.
    ("POST", "/v1/roles/readers", '{"read": ["config/*"]}', JSON),
    ("GET", "/v1/roles", "", {}),
    ("DELETE", "/v1/roles/readers", "", {}),
]


def talk(node: Deployment) -> dict[str, list[Any]]:
    """Status, headers and body of each answer, by request."""
    told = {}
    for port, requests in ((node.port, CONVERSATION), (node.management_port, MANAGEMENT)):
        for number, request in enumerate(requests):
            answer = ask(node, request, port)
            headers = {name: text for name, text in answer.headers.items() if name not in {"date", "content-length"}}
            if "raftkv-epoch" in headers:
                headers["raftkv-epoch"] = "an id"
            if int(headers.get("raftkv-format", 0)) >= FORMAT:
                headers["raftkv-format"] = "the newest"
            told[f"{number} {request[0]} {request[1]}"] = [answer.status, headers, said(answer)]
    return told


def said(answer: Answer) -> Any:
    """Its body, as far as it is the same on every node."""
    kind = answer.headers.get("content-type", "").partition(";")[0]
    is_json = kind.endswith(("/json", "+json"))
    return comparable(answer.json()) if is_json and answer.body else answer.body.decode("latin-1")


def comparable(body: Any) -> Any:
    """Without what differs from node to node and with time, and without the words for people."""
    if isinstance(body, list):
        return [comparable(each) for each in body]
    if not isinstance(body, dict):
        return body
    if "node_id" in body:
        return {name: type(value).__name__ for name, value in body.items()}
    if "token" in body and "id" in body:
        body = {**body, "token": body["token"][:4], "id": len(body["id"])} if body["token"] else body
    varying = {"detail", "leader_addr", "left_s", "since", "time"}
    return {name: comparable(value) for name, value in body.items() if name not in varying}


def within(then: Any, now: Any) -> bool:
    """Whether everything of then is there."""
    if isinstance(then, dict) and isinstance(now, dict):
        return all(name in now and within(value, now[name]) for name, value in then.items())
    if isinstance(then, list) and isinstance(now, list):
        return len(then) == len(now) and all(map(within, then, now))
    return bool(then == now)


# ---------------------------------------------------------------- etcd's port

ETCD_CONVERSATION: list[tuple[str, Any]] = [
    ("kv/put", {"key": b"a", "value": b"1"}),
    ("kv/put", {"key": b"a", "value": b"2", "prev_kv": True}),
    ("kv/put", {"key": b"b", "value": b"\0\xff"}),
    ("kv/put", {"key": b"b", "ignore_value": True}),
    ("kv/put", {"key": b"none", "ignore_lease": True}),
    ("kv/put", {"value": b"no key"}),
    ("kv/put", {"key": b"k" * 4_097}),
    ("kv/put", {"key": b"a", "lease": 5}),
    ("kv/range", {"key": b"a"}),
    ("kv/range", {"key": b"a", "revision": 1, "serializable": True}),
    ("kv/range", {"key": b"a", "revision": 99}),
    ("kv/range", {**EVERYTHING, "limit": 1, "keys_only": True}),
    ("kv/range", {**EVERYTHING, "count_only": True}),
    ("kv/range", {**EVERYTHING, "sort_order": "DESCEND", "sort_target": "MOD", "min_create_revision": 1}),
    (
        "kv/txn",
        {"compare": [{"key": b"a", "target": "VALUE", "value": b"2"}], "success": [{"request_range": EVERYTHING}]},
    ),
    (
        "kv/txn",
        {
            "compare": [{**EVERYTHING, "target": "MOD", "result": "LESS", "mod_revision": 2}],
            "failure": [
                {"request_txn": {"success": [{"request_put": {"key": b"c", "value": b"3"}}]}},
                {"request_delete_range": {"key": b"b", "prev_kv": True}},
                {"request_range": {"key": b"a", "revision": 1}},
            ],
        },
    ),
    ("kv/txn", {"success": [{"request_put": {"key": b"twice"}}] * 2}),
    ("kv/txn", {"success": [{"request_range": {"key": b"a", "revision": 99}}]}),
    ("kv/txn", {}),
    ("watch", {"create_request": {**EVERYTHING, "start_revision": 5, "prev_kv": True}}),
    ("watch", {"create_request": {**EVERYTHING, "start_revision": 5, "filters": ["NOPUT"], "watch_id": 7}}),
    ("lease/grant", {"ID": 5, "TTL": 600}),
    ("lease/grant", {"ID": 5, "TTL": 600}),
    ("lease/grant", {"ID": 6, "TTL": 600}),
    ("kv/put", {"key": b"leased", "lease": 5}),
    ("lease/timetolive", {"ID": 5, "keys": True}),
    ("lease/timetolive", {"ID": 404}),
    ("lease/keepalive", {"ID": 5}),
    ("lease/keepalive", {"ID": 404}),
    ("lease/leases", {}),
    ("lock/lock", {"name": b"locks/job", "lease": 5}),
    ("lock/unlock", {"key": b"locks/job/5"}),
    ("election/leader", {"name": b"elections/db"}),
    ("election/campaign", {"name": b"elections/db", "lease": 6, "value": b"me"}),
    ("election/proclaim", {"leader": {"key": b"elections/db/6", "rev": 9, "lease": 6}, "value": b"still me"}),
    ("election/proclaim", {"leader": {"key": b"elections/db/6", "rev": 1, "lease": 6}, "value": b"not me"}),
    ("election/leader", {"name": b"elections/db"}),
    ("election/observe", {"name": b"elections/db"}),
    ("election/resign", {"leader": {"key": b"elections/db/6", "rev": 9, "lease": 6}}),
    ("lease/revoke", {"ID": 5}),
    ("lease/revoke", {"ID": 5}),
    ("kv/deleterange", {**EVERYTHING, "prev_kv": True}),
    ("kv/compaction", {"revision": 4}),
    ("kv/compaction", {"revision": 3}),
    ("kv/compaction", {"revision": 99}),
    ("kv/range", {"key": b"a", "revision": 3}),
    ("watch", {"create_request": {"key": b"a", "start_revision": 2}}),
    ("cluster/member/list", {}),
    ("cluster/member/add", {"peerURLs": ["http://127.0.0.1:9"]}),
    ("maintenance/status", {}),
    ("maintenance/alarm", {"action": "GET"}),
    ("maintenance/hash", {}),
    ("maintenance/hashkv", {}),
    ("maintenance/defragment", {}),
    ("auth/authenticate", {"name": "root", "password": ADMIN}),
    ("auth/authenticate", {"name": "root", "password": "wrong"}),
    ("auth/status", {}),
    ("auth/user/add", {"name": "red"}),
    ("nowhere", {}),
]
"""Methods of the gateway and their requests, to a new node, in this order."""

STREAMS = {"watch": 2, "election/observe": 1, "lease/keepalive": 1}
"""How many messages are read from each stream."""
VARYING = {"cluster_id", "member_id", "raft_term", "leader", "raftIndex", "raftTerm", "raftAppliedIndex", "dbSize"}
VARYING |= {"dbSizeInUse", "hash", "peerURLs", "authRevision"}


def talk_etcd(node: ReleaseNode) -> dict[str, list[Any]]:
    """Status, outcome, code and messages of each answer, by request. The last ones are sent without a valid token."""
    calls = [(method, message, ADMIN) for method, message in ETCD_CONVERSATION]
    calls += [
        (method, {"key": b"a"}, token) for method in ("kv/put", "cluster/member/list") for token in ("", "wrong")
    ]
    told = {}
    for number, (method, message, token) in enumerate(calls):
        with closing(HTTPConnection("127.0.0.1", node.etcd_port, timeout=DEADLINE_S)) as connection:
            connection.request("POST", f"/v3/{method}", for_gateway(message), {"Authorization": token})
            with connection.getresponse() as answer:
                lines = [answer.readline() for _ in range(STREAMS[method])] if method in STREAMS else [answer.read()]
        messages = [json.loads(line, object_hook=comparable_message) for line in lines]
        trailers = [answer.getheader(name) for name in ("raftkv-outcome", "raftkv-code")]
        told[f"{number} {method}"] = [answer.status, *trailers, messages]
    for path in ("/version", "/health"):
        answer_to_get = node.request("GET", path, port=node.etcd_port)
        told[path] = [answer_to_get.status, answer_to_get.json()]
    return told


def comparable_message(message: dict[str, Any]) -> dict[str, Any]:
    """Types in place of what differs from node to node and with time. Of error texts only etcd's stay, which its
    clients compare."""
    varying = VARYING | ({"TTL"} if "grantedTTL" in message else set()) | ({"ID"} if "name" in message else set())
    return {
        name: type(value).__name__
        if (name in varying and not isinstance(value, dict)) or str(value).startswith("raftkv:")
        else value
        for name, value in message.items()
    }


# ---------------------------------------------------------------- making the files


def pack(folder: Path, archive: Path) -> None:
    nobody = ("--owner=0", "--group=0", "--numeric-owner")
    subprocess.run(["tar", "-cJf", archive, *nobody, "--exclude=./run", "-C", folder, "."], check=True)


def noted(node: ReleaseNode, archive: Path, rounds: Sequence[str]) -> dict[str, Any]:
    """Packs what the node left behind, and has the release open it."""
    pack(node.data, archive)
    with node.started():
        return answers(node, rounds)


def back_up_to_target(folder: Path, archive: Path) -> dict[str, Any]:
    """Packs a target of the service `backup` and its key: a full backup of one round, and the changes of another."""
    from pyrage import x25519

    key, target = x25519.Identity.generate(), folder / "packed/target"
    target.mkdir(parents=True)
    target.with_name("backup.key").write_text(f"{key}\n")
    node = ReleaseNode(
        folder / "node", storage="lmdb", options=SETTINGS | {"cluster.settings.history_revisions": None}
    )
    with node.started():
        write(node, "one")
    service = section("service.backup", target=target, recipients=[str(key.to_public())], interval_s=1)
    set_options(node, {"service.use": ["backup"], **service})

    def is_saved() -> bool:
        status = node.status()
        return status["figures"].get("services", {}).get("backup", {}).get("saved_revision") == status["revision"]

    with node.started():
        wait_for(is_saved, "the full backup")
        for write_part in (write_by_name, write_with_times, write_with_limits, write_with_roles):
            write_part(node, "two")
        assert ask(node, ("DELETE", "/v1/kv/key1", "", {})).status < 300
        wait_for(is_saved, "the upload of the changes")
        told = answers(node, ["one"])
    assert len([*target.glob("*/full/*")]) == 1, "the changes must be in no full backup"
    pack(target.parent, archive)
    return told


INTERRUPTED = """
import os, sys
from raftkv_server.cli import main
from raftkv_server.process.datadir import DataDirectory
DataDirectory.clear_engine = lambda data: os._exit(9)
sys.exit(main())
"""
"""`raftkv`, on a machine that crashes in the middle of a change of engine."""


def record_data(into: Path) -> None:
    """Write data directories and backups, with the responses that each of them gives."""
    into.mkdir(exist_ok=True)
    told: dict[str, Any] = {}
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        told["target"] = back_up_to_target(folder / "target", into / "target.tar.xz")
        for storage, begin in (("lmdb", move_from_etcd), ("memory", skip_revisions)):
            node = ReleaseNode(folder / storage, storage=storage, options=SETTINGS | LAZY)
            with node.started():
                begin(node)
                write(node, "one")
                if storage == "lmdb":
                    raftkv("backup", into / "backup", "--force", "--config", node.config, check=True)
                    told["backup"] = answers(node, ["one"])
            told[f"{storage}-stopped"] = noted(node, into / f"{storage}-stopped.tar.xz", ["one"])
            with node.started():
                write(node, "two")
                node.kill("supervisor")  # and with it all others
            told[f"{storage}-killed"] = noted(node, into / f"{storage}-killed.tar.xz", ["one", "two"])
        node = ReleaseNode(folder / "restored", storage="memory", options=SETTINGS)
        node.tokens |= told["backup"]["tokens"]
        raftkv("restore", into / "backup", "--config", node.config, check=True)
        with node.started():
            write(node, "three")
            node.kill("supervisor")
        told["memory-restored"] = noted(node, into / "memory-restored.tar.xz", ["one", "three"])
        for engine in ("sidecar", "pysyncobj"):
            node = ReleaseNode(folder / engine, storage="lmdb", consensus=engine, options=SETTINGS | LAZY)
            with node.started():
                move_from_etcd(node)
                write(node, "one")
                node.kill("supervisor")
            told[f"lmdb-{engine}"] = noted(node, into / f"lmdb-{engine}.tar.xz", ["one"])
        with node.started():
            raftkv("seal", "--config", node.config, "--yes", check=True)
        told["lmdb-pysyncobj-sealed"] = noted(node, into / "lmdb-pysyncobj-sealed.tar.xz", ["one"])
        migrate = ["migrate", "--config", node.config, "--to", "pysyncobj", "--yes"]
        assert subprocess.run([sys.executable, "-c", INTERRUPTED, *migrate], check=False).returncode == 9
        pack(node.data, into / "lmdb-pysyncobj-migrating.tar.xz")
        raftkv(*migrate, check=True)
        with node.started():
            told["lmdb-pysyncobj-migrating"] = answers(node, ["one"])
    save(told, into / "answers.json.xz")


def record_responses(into: Path) -> None:
    """Write the responses of a new node to fixed requests."""
    with tempfile.TemporaryDirectory() as name:
        folder = Path(name)
        with Deployment(folder / "talk", storage="memory").started() as node:
            save(talk(node), into / "conversation.json")
        with ReleaseNode(folder / "etcd", storage="lmdb").started() as node:
            save(talk_etcd(node), into / "etcd-conversation.json")


def save(notes: dict[str, Any], file: Path) -> None:
    """Write JSON with one entry on each line, compressed if the file's name ends in `.xz`."""
    lines = [f"{json.dumps(name)}: {json.dumps(value, ensure_ascii=False)}" for name, value in notes.items()]
    content = ("{\n" + ",\n".join(lines) + "\n}\n").encode()
    file.write_bytes(lzma.compress(content) if file.suffix == ".xz" else content)
