"""Teams on one real node, with the plugin guide's examples: each limit and check hurts only whom it is meant for."""

import json
import runpy
import socket
import threading
from contextlib import ExitStack
from http.server import HTTPServer
from pathlib import Path
from urllib.request import Request, urlopen

import pytest

from raftkv_client import Client, Forbidden, InvalidRequest, QuotaExceeded
from raftkv_testing.deployment import DEADLINE_S, wait_for
from tests.support.cluster import ClusterNode
from tests.support.commands import run_here

EXAMPLES = Path(__file__).parents[2] / "docs" / "examples"
CONNECTIONS_MAX = 40


class TeamsNode(ClusterNode):
    def run(self, *words, team="admin"):
        environ = {"RAFTKV_URL": f"http://127.0.0.1:{self.port}", "RAFTKV_TOKEN_FILE": str(self.folder / team)}
        environ["RAFTKV_MANAGEMENT_URL"] = f"http://127.0.0.1:{self.management_port}"
        return run_here(*words, environ=environ)

    def team(self, name):
        (self.folder / name).write_bytes(token := self.run("token", "add", name, "--team", name).stdout.strip())
        return token.decode()

    def db(self, token):
        return Client(f"http://127.0.0.1:{self.port}", token=token, timeout=DEADLINE_S)

    def connect(self, stack, token, target):
        """Send a GET on a connection that stays open. Returns it, and the status."""
        link = stack.enter_context(socket.create_connection(("127.0.0.1", self.port), DEADLINE_S))
        link.sendall(f"GET {target} HTTP/1.1\r\nHost: x\r\nAuthorization: Bearer {token}\r\n\r\n".encode())
        answer = stack.enter_context(link.makefile("rb"))
        return answer, int(answer.readline().split()[1])


@pytest.fixture(scope="module")
def node(tmp_path_factory):
    folder = tmp_path_factory.mktemp("teams")
    (folder / "admin").write_text("boss")
    with HTTPServer(("127.0.0.1", 0), runpy.run_path(str(EXAMPLES / "stand_in.py"))["Handler"]) as issuer:
        threading.Thread(target=issuer.serve_forever, args=(0.01,), daemon=True).start()
        options = {
            "transport.http.connections_max": CONNECTIONS_MAX,
            "transport.http.token_file": "admin",
            "transport.etcd.access": "names",
            "plugins.files": [f"{EXAMPLES}/raftkv-{name}/raftkv_{name}.py" for name in ("freeze", "introspect")],
            "write_check.use": ["freeze"],
            "sign_in.use": ["introspect"],
            "sign_in.introspect.url": f"http://127.0.0.1:{issuer.server_port}/introspect",
        }
        made = TeamsNode(folder, etcd=True, options=options)
        with made.started():
            yield made
        issuer.shutdown()


@pytest.mark.long
def test_one_team_cannot_take_all_connections(node):
    """Probes, the admin and another team find room, and a lowered limit ends the watches that are left."""
    red, blue = node.team("red"), node.team("blue")
    with ExitStack() as stack:
        reds = [node.connect(stack, red, "/v1/watch?prefix=red/") for _ in range(2 * CONNECTIONS_MAX)]
        assert {status for _answer, status in reds} == {200, 429}
        assert {node.connect(stack, blue, "/v1/watch?prefix=blue/")[1] for _ in range(10)} == {200}
        assert node.connect(stack, "", "/livez")[1] == 200
        assert not node.run("token", "limit", "red", "--watches", "1").returncode
        assert any(b"too_many_watches" in line for line in reds[1][0])
        with node.db(red) as db:
            db.put("red/kept", "")
        assert any(b"red/kept" in line for line in reds[0][0])


@pytest.mark.long
def test_first_request_succeeds_without_a_retry_with_an_async_auth_plugin(node):
    """This holds on both ports, without a retry, and also with a large body."""
    node.team("deploy")
    put = Request(
        f"http://127.0.0.1:{node.port}/v1/kv/deploy/a",
        bytes(1 << 20),
        {"Authorization": "Bearer sesame"},
        method="PUT",
    )
    with urlopen(put) as answer:
        assert answer.status == 204
    login = json.dumps({"name": "deploy", "password": "sesame"}).encode()
    with urlopen(f"http://127.0.0.1:{node.etcd_port}/v3/auth/authenticate", login) as answer:
        assert json.load(answer)["token"] == "sesame"


@pytest.mark.long
def test_delete_under_a_frozen_prefix_is_refused_even_in_a_dry_run(node):
    """The team can read its own rule, and its locks still work."""
    with node.db(node.team("cold")) as db, node.db("boss") as admin:
        db.put("cold/a", "1")
        admin.put_many({"freeze/cold/": "audit", "freeze/locks/": "audit"})
        with db.lock("cold/job"), pytest.raises(InvalidRequest, match="frozen"):
            db.delete("cold/a")
        for words in (("delete", "cold/a"), ("cp", "cold/a", "cold/b"), ("revert", "cold/", "--to", "0")):
            assert b"frozen" in node.run(*words, "--dry-run", team="cold").stderr
        assert db.get("freeze/cold/").value == b"audit"
        with pytest.raises(Forbidden):
            db.get("freeze/red/")
        admin.delete("freeze/cold/")
        db.delete("cold/a")


@pytest.mark.long
def test_import_and_revert_never_stop_halfway_at_a_quota(node):
    """An import deletes first if it must. A revert cannot, and is refused beforehand."""
    keys = {f"{number:04}": "" for number in range(1_100)}
    (file := node.folder / "keys.json").write_text(json.dumps({"b": keys}))
    with node.db(node.team("full")) as db, node.db("boss") as admin:
        admin.set_quota("full/", keys_max=1_200)
        wait_for(lambda: not db.quotas()[0].counting, "the count")
        before = db.put_many({f"full/a/{key}": "" for key in keys})
        words = "import", str(file), "--prefix", "full/"
        assert node.run(*words, "--dry-run", team="full").returncode == 8
        assert node.run(*words, "--prune", "--yes", team="full").returncode == 0
        with pytest.raises(QuotaExceeded, match="room for 1,000 keys, so nothing was changed"):
            db.revert(db.plan_revert("full/", before), in_parts=True)
        assert [each.key for each in db.range("full/")] == [f"full/b/{key}" for key in keys]
