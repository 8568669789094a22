"""Schemas on real nodes: the command, every route of both transports, retries, and members that do not check."""

from __future__ import annotations

import base64
import json
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from typing import Any

import pytest

from raftkv_client import Client, Forbidden, InvalidRequest
from raftkv_client.transactions import put
from raftkv_testing.deployment import Deployment, wait_for
from tests.support.cluster import ClusterNode, Nodes, form_cluster, start_all
from tests.support.commands import run_here, said_here
from tests.support.options import both_transports, set_options

SCHEMA = b'{"properties": {"on": {"type": "boolean"}}}\n'
GOOD, BAD = '{"on": true}', '{"on": 1}'
FAULT = 'at /on: 1 is not of type "boolean"'
CHECKED = {"write_check.use": ["schema"]}


def raftkv(node: Deployment, *words: str, token: Path | None = None, stdin: bytes = b"") -> tuple[int, str]:
    environ = {"RAFTKV_URL": f"http://127.0.0.1:{node.port}", **({"RAFTKV_TOKEN_FILE": str(token)} if token else {})}
    ended = run_here(*words, environ=environ, stdin=stdin)
    return ended.returncode, (ended.stdout + ended.stderr).decode()


class Site:
    """A node with both transports, an admin, and `team`, which may write every key."""

    def __init__(self, node: Deployment, etcd_port: int) -> None:
        self.node, self.etcd_port = node, etcd_port
        self.files = {name: node.folder / name for name in ("admin", "team")}
        for name, rights in (("admin", ["--admin"]), ("team", ["--write", "*"])):
            self.files[name].write_text(said_here("token", "add", name, *rights, "--config", node.config).stdout)

    def client(self, name: str) -> Client:
        return Client(f"http://127.0.0.1:{self.node.port}", token_file=str(self.files[name]), timeout=60)

    def run(self, *words: str, name: str = "admin", stdin: bytes = SCHEMA) -> tuple[int, str]:
        return raftkv(self.node, *words, token=self.files[name], stdin=stdin)

    def ask(self, method: str, path: str, body: str, port: int | None = None, **headers: str) -> Any:
        fields = {name.replace("_", "-"): text for name, text in headers.items()}
        token = self.files["team"].read_text().strip()
        return self.node.request(
            method, path, body.encode(), {"Authorization": f"Bearer {token}", **fields}, port=port
        )

    def ask_etcd(self, path: str, **fields: str) -> Any:
        body = json.dumps({name: base64.b64encode(text.encode()).decode() for name, text in fields.items()})
        return self.ask("POST", f"/v3/kv/{path}", body, self.etcd_port)


@pytest.fixture(scope="module", params=["lmdb", pytest.param("memory", marks=pytest.mark.long)])
def site(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Site]:
    options = both_transports(access="names") | CHECKED
    node = ClusterNode(tmp_path_factory.mktemp("n"), storage=request.param, etcd=True, options=options)
    with node.started():
        site = Site(node, node.etcd_port)
        with site.client("team") as db:
            db.put_many({"flags/bad\x1b": BAD, "flags/good": GOOD, "flags/mended": BAD})
            site.before = db.put("other", BAD)
            db.put("flags/mended", GOOD)
        site.first = site.ask("PUT", "/v1/kv/flags/retried", BAD, Idempotency_Key="once")
        site.said = site.run("schema", "set", "flags/", "-")
        yield site


def test_schema_command_sets_shows_and_lists_schemas(site: Site) -> None:
    """It lists the keys that break the schema, with nothing that could control a terminal."""
    code, said = site.said
    assert (code, said.splitlines()[1:]) == (
        0,
        [f"flags/bad\\x1b: {FAULT}", f"flags/retried: {FAULT}", "2 keys break it"],
    )
    assert site.run("schema", "get", "flags/") == (0, SCHEMA.decode())
    tried = json.loads(site.run("schema", "set", "other", "-", "--dry-run", "--json", name="team")[1])
    assert tried == {"prefix": "other", "revision": None, "broken": [{"key": "other", "fault": FAULT}]}
    assert [each["prefix"] for each in json.loads(site.run("schema", "list", "--json")[1])] == ["flags/"]
    for command in ("get", "remove"):
        code, said = site.run("schema", command, "other")
        assert (code, "there is no schema for 'other'" in said) == (1, True)
    assert site.run("schema", "set", "x", "-", stdin=b"{")[0] == site.run("schema", "set", "x*", "-")[0] == 2


def test_every_route_rejects_an_invalid_value(site: Site) -> None:
    """Each names the path of the fault. An import names the line, and has written those before it."""
    with site.client("team") as db:
        for write in (
            lambda: db.put("flags/a", BAD),
            lambda: db.txn([], [], [put("flags/a", BAD)]),
            lambda: db.revert(db.plan_revert("flags/mended", site.before)),
        ):
            with pytest.raises(InvalidRequest, match=FAULT) as raised:
                write()
            assert (raised.value.code, raised.value.outcome) == ("check_refused", "not_applied")
        with pytest.raises(InvalidRequest, match="cannot validate add"):
            db.add("flags/a")
        rows = [json.dumps({"key": f"flags/row{n}", "value": BAD if n == 5 else GOOD}) for n in range(1, 9)]
        problem = site.ask("POST", "/v1/import", "\n".join(rows), Content_Type="application/x-ndjson").json()
        assert (problem["line"], problem["written"], FAULT in problem["detail"]) == (5, 4, True)
        wait_for(lambda: site.ask_etcd("put", key="flags/b", value=GOOD).status == 200, "etcd's listener")
        assert FAULT in site.ask_etcd("put", key="flags/a", value=BAD).json()["message"]
        assert (db.get("flags/a"), db.get("flags/mended").text) == (None, GOOD)


def test_schema_is_enforced_on_leased_keys_that_look_like_lock_keys(site: Site) -> None:
    """The key `flags/a/cafe` has the shape of a claim. Locks of both transports work under a schema."""

    def ask(path: str, **fields: Any) -> Any:
        return site.ask("POST", f"/v3/{path}", json.dumps(fields), site.etcd_port)

    name, key, value = (base64.b64encode(text.encode()).decode() for text in ("flags/a", "flags/a/cafe", BAD))
    wait_for(lambda: site.ask_etcd("range", key="a").status == 200, "etcd's listener")
    assert ask("lease/grant", ID=0xCAFE, TTL=600).status == 200
    assert FAULT in site.ask("PUT", "/v1/kv/flags/a/cafe?lease=cafe", BAD).json()["detail"]
    assert FAULT in ask("kv/put", key=key, value=value, lease=0xCAFE).json()["message"]
    assert FAULT in ask("election/campaign", name=name, value=value, lease=0xCAFE).json()["message"]
    assert ask("lock/lock", name=name, lease=0xCAFE).json()["key"] == key
    assert "send the value too" in ask("kv/put", key=key, ignore_value=True).json()["message"]
    with site.client("team") as db, db.lock("nightly"):
        broken = json.loads(site.run("schema", "set", "", "-", "--dry-run", "--json", stdin=b"false")[1])["broken"]
    assert [each["key"] for each in broken if each["key"].startswith(("flags/a/", "locks/"))] == []
    assert ask("lease/revoke", ID=0xCAFE).status == 200


def test_retry_of_an_applied_write_succeeds_despite_a_new_schema(site: Site) -> None:
    """The retry gets the original response, although a schema that rejects the value was set in between."""
    again = site.ask("PUT", "/v1/kv/flags/retried", BAD, Idempotency_Key="once")
    assert (again.status, again.headers["raftkv-revision"]) == (204, site.first.headers["raftkv-revision"])


def test_only_an_admin_changes_a_schema(site: Site) -> None:
    """Even an admin cannot store one that is unusable."""
    for words in (("set", "flags/", "-"), ("remove", "flags/")):
        code, said = site.run("schema", *words, name="team")
        assert (code, "only an admin" in said) == (2, True), said
    with site.client("team") as db, pytest.raises(Forbidden):
        db.delete_range("raftkv/")
    wait_for(lambda: site.ask_etcd("range", key="a").status == 200, "etcd's listener")
    assert site.ask_etcd("deleterange", key="r", range_end="s").status == 403
    with site.client("admin") as db, pytest.raises(InvalidRequest, match="not usable"):
        db.put("raftkv/schemas/flags/", '{"type": 1}')
    assert site.run("schema", "get", "flags/") == (0, SCHEMA.decode())


@pytest.mark.long
@pytest.mark.parametrize("engine", ["pysyncobj", "sidecar"])
def test_schema_can_be_set_only_if_all_members_run_the_plugin(engine: str, tmp_path: Path) -> None:
    """The doctor names the member that does not check."""
    with closing(Nodes(tmp_path, engine)) as cluster:
        first, _second, last = nodes = cluster.make("node1", "node2", "node3")
        form_cluster(*nodes, options={"transport.http.workers": 2, **CHECKED})
        set_options(last, {"write_check": None})
        start_all(*nodes)
        wait_for(lambda: "'schema' does not run on node3" in raftkv(first, "doctor")[1], "the doctor's warning")
        code, said = raftkv(last, "schema", "set", "flags/", "-", stdin=SCHEMA)
        assert (code, "do not check schemas: node3" in said) == (1, True), said
        assert first.request("PUT", "/v1/kv/raftkv/schemas/flags/", SCHEMA).json()["code"] == "check_missing"
        assert last.served("PUT", "/v1/kv/raftkv/schemas/x/", SCHEMA).status == 204
        assert first.request("DELETE", "/v1/kv/raftkv/schemas/x/").json()["code"] == "check_missing"
        assert "do not check schemas: node3" in raftkv(last, "schema", "remove", "x/")[1]
        last.stop()
        set_options(last, CHECKED)
        last.start()
        wait_for(
            lambda: all(first.request("GET", "/v1/cluster").json()["members"][n]["answered"] for n in range(3)), "all"
        )

        def statuses() -> set[int]:
            return {node.served("PUT", "/v1/kv/flags/a", BAD.encode()).status for node in nodes * 4}

        assert statuses() == {204}
        assert raftkv(first, "schema", "set", "flags/", "-", stdin=SCHEMA)[0] == 0
        assert statuses() == {400}
        assert "write check" not in raftkv(first, "doctor")[1]
        assert raftkv(last, "schema", "remove", "flags/")[0] == 0
        assert statuses() == {204}


@pytest.mark.long
def test_pydantic_model_validates_writes_to_its_folder(site: Site) -> None:
    """The command lists the keys that break it already, and what it cannot check."""
    with site.client("team") as db:
        db.put("shop/pool", "0")
        code, said = site.run(
            "schema", "from-model", "shop/", "plugins.check_schema.tests.test_pydantic_to_json_schema:Settings"
        )
        assert (code, "shop/pool: at /pool" in said, "not checked: deletes" in said) == (0, True, True), said
        db.put("shop/pool_name", '"main"')
        with pytest.raises(InvalidRequest, match="at /pool: the value is not"):
            db.put("shop/pool", '"main"')
    assert site.run("schema", "remove", "shop/")[0] == 0
    assert [site.run("schema", "from-model", "shop/", name)[0] for name in ("json:Nothing", "json:loads")] == [2, 2]
