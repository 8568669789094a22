"""etcd's calls manage users and roles. tests/etcd/test_same_users.py compares their answers with etcd's."""

from base64 import b64encode

import pytest

from plugins.transport_etcd.tests.clients import Failed
from raftkv_server.auth import Administration, passwords
from tests.support.old_formats import raise_format

APP = {"key": b"app/", "range_end": b"app0"}


@pytest.fixture
def server(serve, monkeypatch):
    monkeypatch.setattr(passwords, "GUESS_INTERVAL_S", 0)
    monkeypatch.setattr(passwords, "BCRYPT_COST", 4)
    monkeypatch.setattr("raftkv_server.auth.administration.ADD_TIMEOUT_S", 60)
    server = serve(access="names")
    server.apply(raise_format(9))
    return server


@pytest.fixture
def boss(server):
    """A client of the only admin. The user `ann` has the password `earlier`, and may write `app/` by a role."""
    boss = server.grpc(token=add_token(server, "boss", admin=True))
    boss("Auth/UserAdd", name="ann", password="earlier")
    boss("Auth/RoleAdd", name="app")
    boss("Auth/RoleGrantPermission", name="app", perm={"permType": "READWRITE", **APP})
    boss("Auth/UserGrantRole", user="ann", role="app")
    return boss


def add_token(server, name, **rights):
    return server.host.loop.run(Administration(server.store).add(name, **rights))["token"]


def log_in(server, password="earlier"):
    return server.grpc(token=server.grpc()("Auth/Authenticate", name="ann", password=password).token)


def test_user_can_read_only_its_own_account_and_roles(server, boss):
    """Another name gives the same error whether it exists or not."""
    boss("Auth/RoleAdd", name="other")
    ann = log_in(server)
    assert ann("Auth/UserGet", name="ann").roles == ["app"]
    assert [(each.key, each.range_end) for each in ann("Auth/RoleGet", role="app").perm] == [(b"app/", b"app0")]
    for method, fields in [
        ("UserGet", {"name": "boss"}),
        ("UserGet", {"name": "nobody"}),
        ("RoleGet", {"role": "other"}),
        ("UserList", {}),
        ("RoleList", {}),
        ("UserGrantRole", {"user": "ann", "role": "root"}),
        ("UserChangePassword", {"name": "ann", "password": "mine"}),
    ]:
        with pytest.raises(Failed, match="7: etcdserver: permission denied"):
            ann(f"Auth/{method}", **fields)


def test_only_a_password_change_revokes_login_tokens(server, boss):
    """The user's other tokens stay valid."""
    ann, program = log_in(server), server.grpc(token=add_token(server, "ann"))
    boss("Auth/UserChangePassword", name="ann", password="earlier")
    ann("KV/Put", key=b"app/a")
    boss("Auth/UserChangePassword", name="ann", password="second")
    with pytest.raises(Failed, match="invalid auth token"):
        ann("KV/Range", key=b"app/a")
    with pytest.raises(Failed, match="authentication failed"):
        log_in(server)
    assert [each("KV/Range", **APP).count for each in (program, log_in(server, "second"))] == [1, 1]
    assert not any(b"earlier" in each or b"second" in each for each in server.store.commands)


@pytest.mark.parametrize(
    ("method", "fields", "error"),
    [
        ("UserAdd", {"name": "ann", "password": "x"}, "9: etcdserver: user name already exists"),
        ("UserAdd", {"name": "bob", "password": "rkv_x"}, "choose another password"),
        ("UserAdd", {"name": "bob", "hashedPassword": "eA=="}, "needs `password`"),
        ("UserDelete", {"name": "no such user"}, "9: etcdserver: user name not found"),
        ("UserDelete", {"name": "boss"}, "3: etcdserver: invalid auth management"),
        ("UserRevokeRole", {"name": "boss", "role": "root"}, "3: etcdserver: invalid auth management"),
        ("UserChangePassword", {"name": "ann", "hashedPassword": "eA=="}, "must be a bcrypt hash"),
        ("UserChangePassword", {"name": "ann", "hashedPassword": b64encode(b"$2a$04$" + b"x" * 53)}, "invalid salt"),
        ("RoleGet", {"role": "none"}, "9: etcdserver: role name not found"),
        ("RoleGrantPermission", {"name": "app", "perm": {"permType": "WRITE", **APP}}, "grant read or readwrite"),
        ("RoleGrantPermission", {"name": "app", "perm": {"range_end": b"\0"}}, "invalid auth management"),
    ],
)
def test_invalid_auth_request_error_states_the_reason(boss, method, fields, error):
    """The text is etcd's where etcd has the same error."""
    with pytest.raises(Failed, match=error):
        boss(f"Auth/{method}", **fields)


def test_auth_enable_reports_unprotected_listeners(serve, server, boss, monkeypatch):
    """It names the setting if this port admits everybody, or a listener of another member does."""

    async def statuses():
        listener = {"name": "transport.http", "bind": "0.0.0.0:80", "asks_for_credential": False}
        return {"node2": {"exposed_listeners": [listener]}, "node3": {}}

    boss("Auth/AuthEnable")
    with pytest.raises(Failed, match=r'this port.*access = "names"'):
        serve().grpc()("Auth/AuthEnable")
    monkeypatch.setattr(server.store, "statuses", statuses)
    with pytest.raises(Failed, match=":80 of node2"):
        boss("Auth/AuthEnable")


def test_auth_enable_requires_the_root_role(boss):
    """After this error, etcdctl grants the role by itself, and scripts rely on that."""
    boss("Auth/UserAdd", name="root", password="secret")
    with pytest.raises(Failed, match="9: etcdserver: root user does not have root role"):
        boss("Auth/AuthEnable")
    boss("Auth/UserGrantRole", user="root", role="root")
    boss("Auth/AuthEnable")


def test_every_user_can_still_log_in_when_the_user_table_is_full(server, boss, monkeypatch):
    """Once `user add` is refused, every user can still log in, also after a change of its password."""
    monkeypatch.setattr("raftkv_server.fsm.users.USERS_BYTES_MAX", 1_000)

    def fill():
        for number in range(10):
            boss("Auth/UserAdd", name=f"user{number}", password="earlier")

    with pytest.raises(Failed, match="would take over"):
        fill()
    log_in(server)
    boss("Auth/UserChangePassword", name="ann", password="second")
    for name in {*boss("Auth/UserList").users} - {"ann", "boss"}:
        server.grpc()("Auth/Authenticate", name=name, password="earlier")
    log_in(server, "second")


def test_permissions_granted_directly_to_a_user_are_listed_as_read_only_roles(server, boss):
    """Only the user and admins can read these roles. Revoking one fails with the command that works."""
    add_token(server, "ann", write=["pay/*"], read=["motd"], backup=True)
    bob = server.grpc(token=add_token(server, "bob", read=["*"]))
    for client in boss, log_in(server):
        assert client("Auth/UserGet", name="ann").roles == ["app", "raftkv:ann:rules", "raftkv:ann:backup"]
        rules = client("Auth/RoleGet", role="raftkv:ann:rules").perm
        assert [(each.key, each.range_end, each.permType) for each in rules] == [
            (b"motd", b"", 0),
            (b"pay/", b"pay0", 2),
        ]
        assert not client("Auth/RoleGet", role="raftkv:ann:backup").perm
    with pytest.raises(Failed, match="permission denied"):
        bob("Auth/RoleGet", role="raftkv:ann:rules")
    with pytest.raises(Failed, match="raftkv token remove"):
        boss("Auth/UserRevokeRole", name="ann", role="raftkv:ann:rules")
