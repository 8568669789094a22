"""Random calls for users and roles, and requests by those users, get the same answers from etcd 3.7 and RaftKV.

The calls avoid the differences that docs/use/etcd.md lists.
"""

from collections import Counter
from contextlib import closing
from random import Random

import pytest

from benchmarks.rig.peers import etcd
from tests.etcd.gateway import Gateway, text
from tests.support.cluster import EtcdNode
from tests.support.options import both_transports

pytestmark = [pytest.mark.long, pytest.mark.needs("go")]

FILE_TOKEN = "the-token-that-adds-the-user-root"
USERS = ["ann", "bob", "cy"]
ROLES = ["red", "blue", "a/b c"]
KEYS = [b"\0", b"a", b"a\0", b"ab", b"b", b"c", b"c\xff", b"d"]
NO_PASSWORD = "auth: authentication failed, password was given for no password user"
BAD_PASSWORD = "etcdserver: authentication failed, invalid user ID or password"


class Pair:
    """Sends each call to both servers, and compares the answers."""

    def __init__(self, theirs, ours):
        self.gateways = theirs, ours
        self.tokens = {"": ("", ""), "root": ("", FILE_TOKEN)}
        self.seen = Counter()

    def ask(self, user, path, /, **body):
        """Return the common answer, without its header."""
        answers = [
            gateway.post(f"/v3/{path}", body, token)[1]
            for gateway, token in zip(self.gateways, self.tokens[user], strict=True)
        ]
        if all("token" in each for each in answers):
            self.tokens[body["name"]] = [each.pop("token") for each in answers]
        for each in answers:
            each.pop("error", None)
            each.pop("header", None)
        expected, actual = answers
        if expected.get("message") == NO_PASSWORD:
            expected = {"code": 3, "message": BAD_PASSWORD}
        if (user, path, body.get("name")) == ("", "auth/user/get", ""):
            expected = {"code": 3, "message": "etcdserver: user name is empty"}
        assert actual == expected, f"step {self.seen.total()}: {user} {path} {body}"
        self.seen[path, user == "root", expected.get("message", "")] += 1
        return expected


class Calls:
    def __init__(self, pair, seed):
        self.pair, self.chance = pair, Random(seed)
        self.ranges = [self.draw_range(key) for key in (b"", *KEYS)]
        """The ranges of permissions. etcd can list a range twice if another one begins at the same key."""

    def draw_range(self, key):
        return {"key": text(key), "range_end": text(self.chance.choice([b"", b"", b"\0", *KEYS]))}

    def draw_user(self):
        return self.chance.choice([*USERS * 5, "root", ""])

    def draw_sender(self):
        return self.chance.choice([*self.pair.tokens, *["root"] * 12])

    def manage(self):
        choice = self.chance.choice
        user, role, keys = self.draw_user(), choice([*ROLES * 6, "root", ""]), choice(self.ranges)
        permission = {"permType": choice(["READ", "READWRITE"]), **keys}
        path, body = choice(
            [
                ("enable", {}),
                ("user/get", {"name": user}),
                ("user/list", {}),
                ("user/delete", {"name": choice([user, "no such user"])}),
                *[("user/grant", {"user": user, "role": role})] * 5,
                *[("user/revoke", {"name": user, "role": role})] * 2,
                *[("role/add", {"name": role})] * 3,
                *[("role/get", {"role": role})] * 2,
                ("role/list", {}),
                ("role/delete", {"role": choice([role, "none"])}),
                ("role/grant", {"name": role}),
                *[("role/grant", {"name": role, "perm": permission})] * 6,
                *[("role/revoke", {"role": role, **keys})] * 3,
            ]
        )
        self.pair.ask(self.draw_sender(), f"auth/{path}", **body)

    def set_password(self):
        """Add a user or give it a new password, and mostly log in with that."""
        user, password = self.chance.choice([*USERS * 5, ""]), f"{self.chance.random()}"
        body = {"name": user, "password": password}
        if (path := self.chance.choice(["add", "add", "changepw"])) == "add":
            body["options"] = {"no_password": self.chance.random() < 0.1}
        answer = self.pair.ask(self.draw_sender(), f"auth/user/{path}", **body)
        if self.chance.random() < (0.1 if "message" in answer else 0.9):
            self.pair.ask("", "auth/authenticate", name=user, password=password)

    def use(self):
        choice = self.chance.choice
        user, key = choice([*self.pair.tokens]), choice(KEYS)
        keys = {"key": text(key), "range_end": text(choice([b"", b"\0", *(each for each in KEYS if each > key)]))}
        put = {"key": text(choice(KEYS)), "value": text(user.encode())}
        path, body = choice(
            [
                ("kv/range", keys),
                ("kv/put", put),
                ("kv/deleterange", keys),
                ("kv/txn", {"compare": [{**keys, "version": 1 << 40}], "success": [{"request_put": put}]}),
                ("auth/user/get", {"name": user}),
                ("auth/role/get", {"role": choice(ROLES)}),
            ]
        )
        self.pair.ask(user, path, **body)


@pytest.mark.timeout(1_200)
@pytest.mark.parametrize("seed", [1, 2, 3])
def test_random_auth_calls_get_the_same_responses_as_from_etcd(tmp_path, seed):
    """Each call succeeds at some time, and users are both allowed and refused."""
    token_file = tmp_path / "token"
    token_file.write_text(FILE_TOKEN)
    token_file.chmod(0o600)
    with (
        etcd(tmp_path) as (url,),
        EtcdNode(
            tmp_path / "raftkv", options=both_transports(access="names", token_file=token_file)
        ).started() as node,
        closing(Gateway(url)) as theirs,
        closing(Gateway(node.url)) as ours,
    ):
        pair = Pair(theirs, ours)
        pair.ask("root", "auth/user/add", name="root", password="secret")
        pair.ask("root", "auth/user/grant", user="root", role="root")
        pair.ask("root", "auth/enable")
        pair.ask("", "auth/authenticate", name="root", password="secret")
        calls = Calls(pair, seed)
        for step in calls.chance.choices([calls.manage, calls.set_password, calls.use], [15, 1, 20], k=3_000):
            step()
    assert len({path for path, _is_root, error in pair.seen if path.startswith("auth/") and not error}) == 15
    for path in ("kv/range", "kv/put", "kv/deleterange", "kv/txn", "auth/role/get"):
        assert pair.seen[path, False, ""]
        assert pair.seen[path, False, "etcdserver: permission denied"]
