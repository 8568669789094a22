"""Every method, for every kind of caller, over gRPC and as JSON: nobody does more than their rights allow."""

import time
from functools import partial
from typing import NamedTuple

import pytest
from raftkv_transport_etcd.services.response_header import id_of
from raftkv_transport_etcd.services.rpc_types import Unary

from plugins.transport_etcd.tests.clients import Failed
from plugins.transport_etcd.tests.hosting import METHODS, ROUTES, serving
from raftkv_core import commands
from raftkv_server.auth import Administration
from raftkv_testing.waiting import wait_for

EVERYBODY, ANY_NAME, READER, WRITER, OWNER, ADMIN = range(6)
"""Each level includes the levels before it."""

CALLERS = {
    "no token": (EVERYBODY, (3, "etcdserver: user name is empty")),
    "unknown token": (EVERYBODY, (16, "etcdserver: invalid auth token")),
    "removed token": (EVERYBODY, (16, "etcdserver: invalid auth token")),
    "other prefix": (ANY_NAME, None),
    "reader": (READER, None),
    "colleague": (WRITER, None),
    "owner": (OWNER, None),
    "admin": (ADMIN, None),
    "token file": (ADMIN, None),
}
DENIED = 7, "etcdserver: permission denied"
LEASE = 5
MINE, BEYOND = {"key": b"app/", "range_end": b"app0"}, {"key": b"app/", "range_end": b"app1"}
CLAIM = {}
"""Filled for each row."""


class Row(NamedTuple):
    method: str
    needs: int
    fields: dict
    error: str = ""
    """For callers that have the right. All rows share their users, so none may change these."""


def txn(**parts):
    return {"failure": [{"request_txn": parts}]}


ROWS = [
    Row("KV/Range", READER, {"key": b"app/a"}),
    Row("Move/Propose", ADMIN, {}),
    *(Row(f"Auth/{method}", ADMIN, {}) for method in ("AuthEnable", "UserList", "RoleList")),
    Row("Auth/UserAdd", ADMIN, {"options": {"no_password": True}}, "user name is empty"),
    *(
        Row(f"Auth/User{action}", ADMIN, {}, "user name not found")
        for action in ("Get", "Delete", "ChangePassword", "GrantRole", "RevokeRole")
    ),
    Row("Auth/RoleAdd", ADMIN, {}, "role name is empty"),
    *(
        Row(f"Auth/Role{action}", ADMIN, {}, "role name not found")
        for action in ("Get", "Delete", "RevokePermission")
    ),
    Row("Auth/RoleGrantPermission", ADMIN, {"perm": MINE}, "role name not found"),
    Row("KV/Range", READER, {**MINE, "count_only": True}),
    Row("KV/Range", ADMIN, {"key": b"app"}),
    Row("KV/Range", ADMIN, {**BEYOND, "limit": 1}),
    Row("KV/RangeStream", READER, {"key": b"app/a"}),
    Row("KV/RangeStream", READER, MINE),
    Row("KV/RangeStream", ADMIN, {**BEYOND, "limit": 1}),
    Row("KV/RangeStream", ADMIN, {**BEYOND, "count_only": True}),
    Row("KV/Put", WRITER, {"key": b"app/a"}),
    Row("KV/Put", WRITER, {"key": b"app/e/5", "ignore_value": True, "ignore_lease": True}),
    Row("KV/Put", OWNER, {"key": b"app/a", "lease": LEASE}),
    Row("KV/DeleteRange", WRITER, {"key": b"app/a"}),
    Row("KV/DeleteRange", WRITER, MINE),
    Row("KV/DeleteRange", ADMIN, BEYOND),
    Row("KV/Txn", READER, txn(compare=[MINE], success=[{"request_range": MINE}])),
    Row("KV/Txn", WRITER, txn(failure=[{"request_put": {"key": b"app/a"}}])),
    Row("KV/Txn", ADMIN, txn(compare=[BEYOND])),
    Row("KV/Txn", ADMIN, txn(success=[{"request_range": BEYOND}])),
    Row("KV/Txn", ADMIN, txn(success=[{"request_delete_range": BEYOND}])),
    Row("KV/Compact", ADMIN, {"revision": 1}),
    Row("Watch/Watch", READER, {"create_request": MINE}),
    Row("Watch/Watch", ADMIN, {"create_request": {**BEYOND, "start_revision": 1}}),
    Row("Lease/LeaseGrant", WRITER, {"TTL": 60}),
    Row("Lease/LeaseRevoke", OWNER, {"ID": LEASE}),
    Row("Lease/LeaseKeepAlive", OWNER, {"ID": LEASE}),
    Row("Lease/LeaseTimeToLive", OWNER, {"ID": LEASE, "keys": True}),
    Row("Lease/LeaseLeases", ANY_NAME, {}),
    Row("Cluster/MemberList", EVERYBODY, {}),
    Row("Maintenance/Status", ANY_NAME, {}),
    Row("Maintenance/Alarm", ANY_NAME, {}),
    Row("Maintenance/Alarm", ADMIN, {"action": "DEACTIVATE"}),
    Row("Maintenance/Hash", ADMIN, {}),
    Row("Maintenance/HashKV", ADMIN, {}),
    Row("Maintenance/Defragment", ADMIN, {}),
    Row("Maintenance/Snapshot", ADMIN, {}),
    Row("Maintenance/MoveLeader", ADMIN, {"targetID": id_of("node1")}),
    Row("Auth/Authenticate", EVERYBODY, {"name": "anybody", "password": "secret"}),
    Row("Auth/AuthStatus", EVERYBODY, {}),
    Row("Lock/Lock", OWNER, {"name": b"app/l", "lease": LEASE}),
    Row("Lock/Unlock", WRITER, {"key": b"app/e/5"}),
    Row("Election/Campaign", OWNER, {"name": b"app/l", "lease": LEASE}),
    Row("Election/Proclaim", OWNER, {"leader": CLAIM}),
    Row("Election/Leader", READER, {"name": b"app/e"}),
    Row("Election/Observe", READER, {"name": b"app/e"}),
    Row("Election/Resign", WRITER, {"leader": CLAIM}),
    Row("Health/Check", EVERYBODY, {}),
    Row("Health/Watch", EVERYBODY, {}),
]


class Teams:
    """`owner` and `colleague` write `app/*`, and `owner` leads the election `app/e` with its lease."""

    def __init__(self, server):
        self.server = server
        names, run = Administration(server.store), server.host.loop.run
        self.add = lambda name, **rights: run(names.add(name, **rights))["token"]
        self.remove = lambda name, **rights: run(names.remove(name, **rights))
        self.tokens = {
            "no token": "",
            "unknown token": "guess",
            "removed token": self.add("gone", admin=True),
            "other prefix": self.add("other", read=["apple/*"]),
            "reader": self.add("reader", read=["app/*"]),
            "colleague": self.add("colleague", write=["app/*"]),
            "owner": self.add("owner", write=["app/*"]),
            "admin": self.add("boss", admin=True),
            "token file": "secret",
        }
        self.remove("gone")
        self.start_over()

    def start_over(self):
        self.server.hang_up()
        self.server.call(lambda: self.server.store.apply(commands.lease_revoke(LEASE)))
        self.server.apply(commands.delete(b"app/", b"app0"))
        owner = self.client("owner")
        owner("Lease/LeaseGrant", ID=LEASE, TTL=60)
        claim = owner("Election/Campaign", name=b"app/e", lease=LEASE).leader
        CLAIM.update(key=claim.key, rev=claim.rev, lease=claim.lease)

    def client(self, caller, way="grpc"):
        return getattr(self.server, way)(token=self.tokens[caller])


@pytest.fixture
def teams(serve, tmp_path):
    (tmp_path / "tokens").write_text("secret")
    return Teams(serve(token_file=str(tmp_path / "tokens")))


@pytest.fixture(scope="module")
def shared_teams(tmp_path_factory):
    tokens = tmp_path_factory.mktemp("rights") / "tokens"
    tokens.write_text("secret")
    with serving(token_file=str(tokens)) as server:
        yield Teams(server)


def refusal(client, row):
    """Return status and text, or None if the call is served."""
    try:
        if isinstance(METHODS[row.method], Unary):
            client(row.method, **row.fields)
        elif getattr(next(client.responses(row.method, **row.fields)), "cancel_reason", "").endswith(DENIED[1]):
            return DENIED
    except Failed as failed:
        return failed.said
    return None


def test_permission_table_covers_every_method():
    """A new method needs a decision about who may call it."""
    assert {row.method for row in ROWS} == METHODS.keys()


@pytest.mark.parametrize(
    ("row", "way"),
    [
        *((row, "grpc") for row in ROWS),
        *((row, "json") for row in ROWS if row.method in ROUTES),
    ],
    ids=lambda each: getattr(each, "method", each),
)
def test_each_method_enforces_its_permission(shared_teams, row, way):
    """Refused callers change nothing. After a write, later callers may fail, but not for lack of a right."""
    teams, store = shared_teams, shared_teams.server.store
    teams.start_over()
    before = store.revision, store.record(b"app/e/5")
    for caller, (may, unknown) in CALLERS.items():
        said = refusal(teams.client(caller, way), row)
        if may < row.needs:
            assert said == (unknown or DENIED), caller
            assert (store.revision, store.record(b"app/e/5")) == before, caller
        elif store.revision == before[0]:
            assert (said[1].removeprefix("etcdserver: ") if said else "") == row.error, caller
        else:
            assert said not in (DENIED, *(each for _may, each in CALLERS.values() if each)), caller


def test_alternative_path_spellings_do_not_bypass_permissions(teams):
    """No other method or spelling of a path bypasses the check of rights."""
    client = teams.client("no token")
    for path in ROUTES.values():
        spellings = [
            ("GET", path),
            ("HEAD", path),
            ("POST", f"{path}/"),
            ("POST", f"/{path}"),
            ("POST", f".%2F{path}"),
        ]
        streams = [client.begin(f"/v3/{spelt}", kind="application/json", verb=verb) for verb, spelt in spellings]
        assert {client.whole(each).headers["raftkv-code"] for each in streams} <= {"no_such_route", "unimplemented"}


def test_login_accepts_only_that_users_token_as_the_password(teams, server):
    """The returned token works, also as a bearer token. An open listener reports that auth is not enabled."""
    login = partial(teams.client("unknown token"), "Auth/Authenticate")
    for name, password in [("owner", "guess"), ("owner", ""), ("boss", teams.tokens["owner"])]:
        with pytest.raises(Failed, match="3: etcdserver: authentication failed, invalid user ID or password"):
            login(name=name, password=password)
    token = login(name="owner", password=teams.tokens["owner"]).token
    teams.server.json(token=f"Bearer {token}")("KV/Put", key=b"app/a")
    with pytest.raises(Failed, match="9: etcdserver: authentication is not enabled"):
        server.grpc()("Auth/Authenticate", name="owner", password=token)
    assert [each("Auth/AuthStatus").enabled for each in (teams.client("no token"), server.grpc())] == [True, False]


def test_audit_log_records_a_failed_login_but_not_allowed_anonymous_calls_as_refused(teams):
    """Clients list the members and log in before they have a token."""
    client, audited = teams.client("no token"), teams.server.store.audited
    client("Cluster/MemberList")
    client("Auth/Authenticate", name="owner", password=teams.tokens["owner"])
    with pytest.raises(Failed):
        client("Auth/Authenticate", name="owner", password="guess")
    (refused,) = wait_for(lambda: [each for each in audited if each["event"] == "refused"], "the refusal")
    assert (refused["reason"], refused["address"]) == ("unknown token", "127.0.0.1")


def test_snapshots_are_audited(teams):
    """The log names who took one, and who was refused."""
    list(teams.client("admin").responses("Maintenance/Snapshot"))
    assert refusal(teams.client("owner"), Row("Maintenance/Snapshot", ADMIN, {})) == DENIED

    def events():
        return {(each["event"], each.get("name")) for each in [*teams.server.store.audited]}

    wait_for(lambda: {("backup_request", "boss"), ("refused", "owner")} <= events(), "both events")


def test_callers_see_only_permitted_leases_and_addresses(teams):
    """Anonymous callers see no peer addresses, and a name sees only its leases. A refusal names the missing right."""
    peers = [teams.client(each)("Cluster/MemberList").members[0].peerURLs for each in ("no token", "reader")]
    assert peers == [[], ["http://127.0.0.1:8088"]]
    assert [len(teams.client(each)("Lease/LeaseLeases").leases) for each in ("colleague", "owner", "admin")] == [
        0,
        1,
        1,
    ]
    with pytest.raises(Failed) as failed:
        teams.client("reader")("KV/Put", key=b"app/a")
    assert failed.value.detail == "reader may not write 'app/a'"


def test_revoked_permission_closes_dependent_streams(teams):
    """Watches, observers and waiters end with an error, and another name's watch of the same range goes on."""
    teams.add("colleague", read=["news"])
    colleague, reader = teams.client("colleague"), teams.client("reader")
    watch, kept = (each.responses("Watch/Watch", create_request=MINE) for each in (colleague, reader))
    observed = colleague.responses("Election/Observe", name=b"app/e")
    for each in (watch, kept, observed):
        next(each)
    waiting = colleague.stream("Election/Campaign").send(name=b"app/e", end=True)
    (event,) = next(watch).events
    teams.remove("colleague", write=["app/*"])
    teams.server.put(b"app/secret")
    assert next(watch).cancel_reason.endswith(DENIED[1])
    for each in (observed, waiting):
        with pytest.raises(Failed, match=DENIED[1]):
            next(each)
    wait_for(lambda: teams.server.store.record(event.kv.key) is None, "the removal of the claim")
    assert next(kept).events[0].kv.key == event.kv.key
    teams.remove("reader")
    teams.server.put(b"other")
    with pytest.raises(Failed, match="invalid auth token"):
        list(kept)


def test_revoked_permission_of_the_first_waiter_leaves_the_queue_to_another_user(teams):
    """The first waiter has started the watch that both share. The second is still served when the holder leaves."""
    store, owner = teams.server.store, teams.client("owner")
    teams.add("colleague", read=["news"])
    held = owner("Lock/Lock", name=b"app/l")
    waiters = []
    for caller in ("colleague", "owner"):
        lease = teams.client(caller)("Lease/LeaseGrant", TTL=600).ID
        key = b"app/l/%x" % lease
        waiters.append(teams.client(caller).stream("Lock/Lock").send(name=b"app/l", lease=lease, end=True))
        wait_for(partial(store.record, key), "a claim")

    teams.remove("colleague", write=["app/*"])
    teams.server.put(b"other")
    with pytest.raises(Failed, match=DENIED[1]):
        next(waiters[0])
    owner("Lock/Unlock", key=held.key)
    assert next(waiters[1]).key == key


def test_expired_token_is_rejected_even_before_it_is_removed_from_the_store(teams, monkeypatch):
    """No command has removed it. It is no token and no password any more, and its watch ends."""
    token = teams.tokens["ending"] = teams.add("reader", ttl_s=3_600)
    watch = teams.client("ending").responses("Watch/Watch", create_request=MINE)
    assert next(watch).created
    later = time.time() + 7_200
    for module in ("caller_permissions", "user_cache"):
        monkeypatch.setattr(f"raftkv_server.auth.{module}.time", lambda: later)
    row = Row("KV/Range", READER, {"key": b"app/a"})
    assert [refusal(teams.client(each), row) for each in ("ending", "reader")] == [CALLERS["removed token"][1], None]
    with pytest.raises(Failed, match="authentication failed"):
        teams.client("no token")("Auth/Authenticate", name="reader", password=token)
    with pytest.raises(Failed, match="invalid auth token"):
        list(watch)


def test_partitioned_node_refuses_user_tokens(teams):
    """The node cannot know whether a name was removed, so it only accepts the token file."""
    row = Row("KV/Range", READER, {"key": b"app/a", "serializable": True})
    teams.server.call(lambda: setattr(teams.server.store, "is_cut_off", True))
    owner = teams.client("owner")
    assert wait_for(lambda: refusal(owner, row), "a refusal")[0] == 14
    assert refusal(teams.client("token file"), row) is None


def test_backup_permission_allows_only_snapshots(teams):
    """Every other call that needs a right is refused."""
    teams.tokens["archive"] = teams.add("archive", backup=True)
    assert next(iter(teams.client("archive").responses("Maintenance/Snapshot"))).blob.startswith(b"RAFTKVST")
    for row in ROWS:
        if row.needs >= READER and row.method != "Maintenance/Snapshot":
            assert refusal(teams.client("archive"), row) == DENIED, row
