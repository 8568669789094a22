"""One valid request for each method of each route, and the two teams that `test_rights_table.py` tries them with."""

from __future__ import annotations

import json
from typing import Any, NamedTuple

import msgpack

from plugins.transport_http_falcon.tests.conftest import Answer
from raftkv_core import commands
from tests.support.old_formats import raise_format

KINDS = ("locks", "elections", "semaphores")
SECRET = "s3cret"
"""Every value and holder of the teams. No refusal may contain it."""


class Row(NamedTuple):
    """A request that the team `TEAM` may send. `LEASE` stands for its lease, and `CLAIM` for that of its claim.
    `NEWEST` is the store's revision."""

    needs: str
    """`nothing`, a `token`, `metrics`, `backup`, `admin`, `read` or `write` on the team's keys, any key to write (`a
    rule`), or to be the lease's `owner`."""
    target: str
    body: Any = None
    content_type: str = "application/json"
    waits: str = ""
    """What to append to the target, so that the request waits."""
    statuses: tuple[int, ...] = (200, 204)
    """For a caller that has the right."""


def _claims(kind: str, places: str = "") -> dict[str, Row]:
    return {
        f"http GET /v1/{kind}": Row("read", f"/v1/{kind}?prefix=TEAM/"),
        f"http GET /v1/{kind}/{{name}}": Row("read", f"/v1/{kind}/TEAM/held?", waits="wait_s=600&after=TOKEN"),
        f"http POST /v1/{kind}/{{name}}": Row("write", f"/v1/{kind}/TEAM/free?{places}", waits="&wait_s=600"),
        f"http DELETE /v1/{kind}/{{name}}": Row("write", f"/v1/{kind}/TEAM/held?lease=CLAIM"),
    }


ROWS = {
    "http GET /v1/kv/{key}": Row("read", "/v1/kv/TEAM/a"),
    "http PUT /v1/kv/{key}": Row("write", "/v1/kv/TEAM/a", "new"),
    "http DELETE /v1/kv/{key}": Row("write", "/v1/kv/TEAM/a"),
    "http GET /v1/kv": Row("read", "/v1/kv?prefix=TEAM/"),
    "http DELETE /v1/kv": Row("write", "/v1/kv?prefix=TEAM/"),
    "http GET /v1/search": Row("read", "/v1/search?contains=a&prefix=TEAM/"),
    "http GET /v1/export": Row("read", "/v1/export?prefix=TEAM/"),
    "http POST /v1/import": Row("write", "/v1/import", {"key": "TEAM/a", "value": "new"}, "application/x-ndjson"),
    "http POST /v1/counters/{key}": Row("write", "/v1/counters/TEAM/count"),
    "http GET /v1/leases": Row("token", "/v1/leases"),
    "http POST /v1/leases": Row("a rule", "/v1/leases?ttl_s=600"),
    "http POST /v1/leases/keepalive": Row("owner", "/v1/leases/keepalive", {"leases": ["LEASE"]}),
    "http GET /v1/leases/{lease}": Row("owner", "/v1/leases/LEASE"),
    "http POST /v1/leases/{lease}": Row("owner", "/v1/leases/LEASE"),
    "http DELETE /v1/leases/{lease}": Row("owner", "/v1/leases/LEASE"),
    **_claims("locks"),
    **_claims("elections"),
    **_claims("semaphores", "holders=1"),
    "http POST /v1/txn": Row("write", "/v1/txn", {"then": [{"op": "put", "key": "TEAM/a", "value": "new"}]}),
    "http POST /v1/check": Row("read", "/v1/check", {"then": [{"op": "put", "key": "TEAM/a", "value": "new"}]}),
    "http POST /v1/exchange": Row("token", "/v1/exchange", statuses=(409,)),  # ours are not exchanged
    "http GET /v1/watch": Row("read", "/v1/watch?prefix=TEAM/"),
    "http GET /v1/changes": Row("read", "/v1/changes?prefix=TEAM/", waits="&wait_s=60"),
    "http GET /v1/history/{key}": Row("read", "/v1/history/TEAM/a"),
    "http GET /v1/revision": Row("token", "/v1/revision?time=9000-01-01T00:00:00Z"),
    "http GET /v1/revert": Row("read", "/v1/revert?prefix=TEAM/&to=0"),
    "http POST /v1/revert": Row("write", "/v1/revert?prefix=TEAM/&to=0&revision=NEWEST"),
    "http GET /v1/quotas": Row("token", "/v1/quotas"),
    "http PUT /v1/quotas": Row("admin", "/v1/quotas?prefix=TEAM/", {"keys_max": 1_000}),
    "http DELETE /v1/quotas": Row("admin", "/v1/quotas?prefix=TEAM/"),
    "http GET /v1/usage": Row("read", "/v1/usage?prefix=TEAM/"),
    "http GET /v1/status": Row("token", "/v1/status"),
    "http GET /v1/members": Row("token", "/v1/members"),
    "http GET /v1/top": Row("token", "/v1/top"),
    "http PATCH /v1/limits/{caller}": Row("admin", "/v1/limits/nobody", {"writes": 5}),
    "http GET /v1/whoami": Row("token", "/v1/whoami"),
    "http GET /livez": Row("nothing", "/livez"),
    "http GET /readyz": Row("nothing", "/readyz"),
    "http GET /health": Row("nothing", "/health"),
    "http GET /v1/cluster": Row("metrics", "/v1/cluster"),
    "http POST /v1/revision": Row("admin", "/v1/revision?revision=0"),
    "http POST /v1/scrub": Row("admin", "/v1/scrub"),
    "http GET /metrics": Row("metrics", "/metrics"),
    "http GET /version": Row("token", "/version"),
    "http GET /openapi.json": Row("token", "/openapi.json"),
    "http POST /insert-val": Row("write", "/insert-val", {"op": "DELETE", "key": "TEAM/a"}, "application/msgpack"),
    "http GET /get-val": Row("read", "/get-val?key=TEAM/a"),
    "management GET /join": Row("admin", "/join?peerID=node3&peerAddress=127.0.0.1:3"),
    "management POST /join": Row("admin", "/join?peerID=node3&peerAddress=127.0.0.1:3"),
    "management GET /remove": Row("admin", "/remove?peerID=node2"),
    "management POST /remove": Row("admin", "/remove?peerID=node2"),
    "management GET /v1/members": Row("token", "/v1/members"),
    "management POST /v1/members": Row("admin", "/v1/members?node_id=node3&address=127.0.0.1:3"),
    "management DELETE /v1/members": Row("admin", "/v1/members?node_id=node2"),
    "management POST /v1/leader": Row("admin", "/v1/leader"),
    "management GET /v1/settings": Row("admin", "/v1/settings"),
    "management PUT /v1/settings": Row("admin", "/v1/settings", {"history_revisions": 50_000}),
    "management POST /v1/upgrade": Row("admin", "/v1/upgrade"),
    "management GET /v1/backup": Row("backup", "/v1/backup"),
    "management POST /v1/compact": Row("admin", "/v1/compact"),
    "management GET /v1/names": Row("admin", "/v1/names"),
    "management POST /v1/names/{caller}": Row("admin", "/v1/names/TEAM", {"admin": True}),
    "management DELETE /v1/names/{caller}": Row("admin", "/v1/names/TEAM"),
    "management GET /v1/cluster": Row("metrics", "/v1/cluster"),
    "management POST /v1/scrub": Row("admin", "/v1/scrub"),
    "management PATCH /v1/limits/{caller}": Row("admin", "/v1/limits/nobody", {"reads": 5}),
    "management DELETE /v1/tokens": Row("admin", "/v1/tokens?person=nobody", statuses=(409,)),
    "management GET /v1/roles": Row("admin", "/v1/roles"),
    "management POST /v1/roles/{role_name}": Row("admin", "/v1/roles/all", {"write": ["*"]}),
    "management DELETE /v1/roles/{role_name}": Row("admin", "/v1/roles/none", statuses=(404,)),
    "management POST /v1/grants/{caller}": Row("admin", "/v1/grants/TEAM?role=root"),
    "management DELETE /v1/grants/{caller}": Row("admin", "/v1/grants/TEAM?role=none", statuses=(409,)),
    "management GET /v1/can": Row("admin", "/v1/can?name=TEAM&right=admin"),
    "management GET /openapi.json": Row("token", "/openapi.json"),
    "management GET /status": Row("token", "/status"),
    "management GET /health": Row("nothing", "/health"),
}
"""By listener, method and path. HEAD uses the row of GET."""


def rules(team: str) -> list[str]:
    """In the key of a claim, a slash of its name is escaped."""
    return [f"{team}/*", *(f"{kind}/{team}%2F*" for kind in KINDS)]


class Teams:
    """`red` and `blue` each have a key, a lease and a claim of each kind. `reader` may read all that is red's,
    `nobody` has no right, `monitor` has `metrics`, `archive` has `backup`, and `boss` has `admin`."""

    def __init__(self, served: Any) -> None:
        self.served = served
        served.call(lambda: served.store.apply(raise_format(5)))
        served.call(lambda: served.store.apply(commands.quota_set(b"red/")))
        self._managed: list[Any] = []

        async def manage(member: Any, **_options: Any) -> None:
            self._managed.append(member)

        served.store.add_member = served.store.remove_member = served.store.transfer_leadership = manage
        self.tokens = {
            "reader": served.add_name("reader", read=rules("red")),
            "nobody": served.add_name("nobody"),
            "monitor": served.add_name("monitor", metrics=True),
            "archive": served.add_name("archive", backup=True),
            "boss": served.add_name("boss", admin=True),
        }
        self._words: dict[Any, dict[str, str]] = {}
        for team in ("blue", "red"):
            self.tokens[team] = token = served.add_name(team, write=rules(team))
            lease = served.request("PUT", f"/v1/kv/{team}/a?ttl_s=600", SECRET.encode(), token).headers[
                "raftkv-lease"
            ]
            self._words[team] = {"TEAM": team, "LEASE": lease}
            for kind in KINDS:
                target = f"/v1/{kind}/{team}/held?ttl_s=600&holder={SECRET}" + "&holders=1" * (kind == "semaphores")
                won = served.request("POST", target, None, token)
                assert won.status == 200, won
                self._words[team, kind] = {"CLAIM": won.json()["lease"], "TOKEN": str(served.store.revision)}

    def fill(self, text: str, team: str, target: str) -> str:
        kind = next((kind for kind in KINDS if kind in target), "locks")
        for word, value in (self._words[team] | self._words[team, kind]).items():
            text = text.replace(word, value)
        return text.replace("NEWEST", str(self.served.store.revision))

    def ask(self, name: str, row: Row, headers: dict[str, str], team: str = "red", method: str = "") -> Answer:
        """Send the row's request about the things of `team`."""
        listener, usual, _path = name.split()
        endpoint = self.served if listener == "http" else self.served.management
        body = None
        if row.body is not None:
            body = self.fill(json.dumps(row.body), team, row.target).encode()
            if "msgpack" in row.content_type:
                body = msgpack.packb(json.loads(body))
            headers = {**headers, "Content-Type": row.content_type}
        return endpoint.request(method or usual, self.fill(row.target, team, row.target), body, headers)

    def state(self) -> Any:
        """Everything that a request could change."""
        boss = self.tokens["boss"]
        shown = [self.served.management.get(path, **boss).json() for path in ("/v1/names", "/v1/settings")]
        leases = [each["lease"] for each in self.served.get("/v1/leases", **boss).json()["leases"]]
        shown.append(self.served.get("/v1/quotas", **boss).json())
        return self.served.store.revision, leases, shown, [*self._managed]
