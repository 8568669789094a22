"""Users that came from etcd log in with their passwords."""

import asyncio
import threading
import time
from contextlib import closing
from math import inf
from types import SimpleNamespace

import bcrypt
import pytest

from plugins.transport_etcd.tests.clients import Failed
from raftkv_core import commands
from raftkv_core.commands import MovedName
from raftkv_core.errors import Unavailable
from raftkv_server.auth import Administration, passwords, session_tokens
from raftkv_server.auth.token_format import digest_of, make_token
from raftkv_server.fsm import users
from raftkv_testing.waiting import wait_for
from tests.support.old_formats import raise_format
from tests.support.waiting import until

FILE_TOKEN = "the-token-of-the-admin"
HASH = bcrypt.hashpw(b"correct", b"$2b$04$vcYK.0Q5vLQYnqdRnwWow.").decode()


@pytest.fixture
def server(serve, monkeypatch, tmp_path):
    monkeypatch.setattr(passwords, "GUESS_INTERVAL_S", 0)
    (tmp_path / "token").write_text(FILE_TOKEN)
    server = serve(access="names", token_file=str(tmp_path / "token"))
    for command in (raise_format(8), commands.move_copy("etcd", 5, [], is_last=True)):
        server.apply(command)
    move_names(server, HASH)
    return server


def move_names(server, password_hash):
    names = [MovedName("ann", ["app/*"], password_hash=password_hash), MovedName("svc", ["*"])]
    number = server.apply(commands.move_names("etcd", names, 1)).payload
    wait_for(lambda: server.host._transport._access._users.number >= number, "the new names")


def log_in(server, password="correct", name="ann"):
    return server.grpc()("Auth/Authenticate", name=name, password=password).token


def works(server, token):
    try:
        server.grpc(token=token)("KV/Range", key=b"app/a")
    except Failed:
        return False
    return True


def tokens(server):
    return server.host.loop.run(Administration(server.store).list())["names"][0]["tokens"]


def test_repeated_password_logins_return_the_same_token(server):
    """Neither the password nor its hash is a token, and further logins store nothing."""
    token = log_in(server)
    assert [works(server, each) for each in (token, "correct", HASH, f"ann {HASH}")] == [True, False, False, False]
    assert log_in(server) == token
    assert len(tokens(server)) == 2


@pytest.mark.parametrize(
    ("name", "password"),
    [
        ("ann", "wrong"),
        ("ann", ""),
        ("ann", HASH),
        ("ann", "x" * 99),
        ("svc", ""),
        ("svc", "correct"),
        ("bob", "correct"),
    ],
)
def test_wrong_password_is_rejected(server, name, password):
    """Not even after the right one was accepted, nor for a user without a password."""
    log_in(server)
    with pytest.raises(Failed, match="authentication failed"):
        log_in(server, password, name)


@pytest.mark.parametrize("is_removed", [True, False])
def test_password_change_revokes_its_tokens(server, is_removed):
    """The same password again leaves them valid."""
    token = log_in(server)
    move_names(server, HASH)
    assert works(server, token)
    if is_removed:
        server.apply(commands.name_remove("ann", token_id=bytes.fromhex(tokens(server)[0]["id"])))
    else:
        move_names(server, bcrypt.hashpw(b"new", b"$2b$04$vcYK.0Q5vLQYnqdRnwWow.").decode())
    wait_for(lambda: not works(server, token), "the end of the token")
    with pytest.raises(Failed, match="authentication failed"):
        log_in(server)


def test_login_token_is_reused_after_a_restart(server):
    """Restarts and further workers take no room."""
    token = log_in(server)
    with closing(passwords.Passwords(server.store, server.host._transport._access._users)) as restarted:
        assert server.host.loop.run(restarted.log_in("ann", b"correct", "here")) == token.encode()
    assert len(tokens(server)) == 2


def test_login_does_not_reissue_a_revoked_token(server, monkeypatch):
    """Its client gets etcd's error, and a login in the same second gets another token."""
    now_s = time.time()
    monkeypatch.setattr(session_tokens, "time", SimpleNamespace(time=lambda: now_s))
    token = log_in(server)
    server.apply(commands.tokens_revoke(person="password login"))
    wait_for(lambda: not works(server, token), "the end of the token")
    assert works(server, log_in(server))
    with pytest.raises(Failed, match="etcdserver: invalid auth token"):
        server.grpc(token=token)("KV/Range", key=b"app/a")


def add_random_login(server):
    """Store a token for ann as release 0.1.6 does."""
    now_s = int(time.time())
    token = make_token(end_s := now_s + session_tokens.LOGIN_S) + b"_"
    origin = {"issuer": "", "person": session_tokens.LOGIN}
    server.apply(commands.name_add_exchanged("ann", digest=digest_of(token), now_s=now_s, expires_s=end_s, **origin))
    return token.decode()


def test_login_evicts_no_token_while_the_user_table_has_space(server):
    """An idle client of an earlier release may still hold that token."""
    names = [MovedName(name, ["app/*"], password_hash=HASH) for name in ("ann", "root")]
    server.apply(commands.move_names("etcd", names, 1))
    unused = add_random_login(server)
    log_in(server, name="root")
    assert works(server, unused)


def test_login_evicts_only_unused_tokens_when_the_user_table_is_full(server, monkeypatch):
    """Another name's old token makes room for root. A further login fails rather than evict a token in use."""
    names = [MovedName(name, ["app/*"], password_hash=HASH) for name in ("ann", "bob", "root")]
    server.apply(commands.move_names("etcd", names, 1))
    *used, unused = (add_random_login(server) for _ in range(3))
    assert all(works(server, each) for each in used)
    monkeypatch.setattr(users, "USERS_BYTES_MAX", len(server.host.loop.run(server.store.names()).row))
    root = log_in(server, name="root")
    with pytest.raises(Failed, match="would take over"):
        log_in(server, name="bob")
    assert [works(server, each) for each in (root, *used, unused)] == [True, True, True, False]


def test_wrong_password_delays_the_next_login_from_that_address(server, monkeypatch):
    """Even the right password waits there, while another address gets in."""
    monkeypatch.setattr(passwords, "GUESS_INTERVAL_S", 3600)
    door = server.host._transport._access._passwords

    async def scenario():
        assert await door.log_in("ann", b"wrong", "here") is None
        waiting = asyncio.ensure_future(door.log_in("ann", b"correct", "here"))
        assert await door.log_in("ann", b"correct", "there")
        assert waiting.cancel()

    server.host.loop.run(scenario())


def test_repeated_wrong_password_fails_without_queueing(server, monkeypatch):
    """Twelve clients with one old password all fail without a wait, even while a new guess waits."""
    monkeypatch.setattr(passwords, "GUESS_INTERVAL_S", 3600)
    door = server.host._transport._access._passwords

    async def scenario():
        assert await asyncio.gather(*(door.log_in("ann", b"old", "proxy") for _ in range(12))) == [None] * 12
        guess = asyncio.ensure_future(door.log_in("ann", b"guess", "proxy"))
        assert await door.log_in("ann", b"old", "there") is None
        assert await door.log_in("ann", b"correct", "there")
        assert await door.log_in("ann", b"old", "proxy") is None
        assert guess.cancel()

    server.host.loop.run(scenario())


def test_previously_rejected_password_is_accepted_after_it_becomes_the_users_password(server):
    """A client that got the new password too early logs in once the store has it."""
    with pytest.raises(Failed, match="authentication failed"):
        log_in(server, "new")
    move_names(server, bcrypt.hashpw(b"new", HASH.encode()).decode())
    assert works(server, log_in(server, "new"))


@pytest.mark.parametrize("password", [b"correct", b"wrong"])
def test_login_retry_reuses_the_password_check_of_a_cancelled_login(server, monkeypatch, password):
    """The next attempt needs no hashing, so a crowd of clients with short timeouts gets in one by one."""
    door, derive = server.host._transport._access._passwords, passwords._derive_secret
    checked, has_given_up = [], threading.Event()

    def derive_slowly(password, stored):
        checked.append(password)
        has_given_up.wait()
        return derive(password, stored)

    async def scenario():
        first = asyncio.ensure_future(door.log_in("ann", password, "here"))
        await until(lambda: checked)
        first.cancel()
        has_given_up.set()
        return await door.log_in("ann", password, "here")

    monkeypatch.setattr(passwords, "_derive_secret", derive_slowly)
    assert bool(server.host.loop.run(scenario())) == (password == b"correct")
    assert checked == [password]


def test_leaderless_node_does_not_report_a_password_as_wrong(server, monkeypatch):
    """A user that it may have missed is sent to another member. The token file works with any user's name."""

    async def get_many(_keys):
        raise Unavailable("no leader", code="no_leader")

    monkeypatch.setattr(server.store, "get_many", get_many)
    monkeypatch.setattr("raftkv_server.auth.user_cache.UserCache._update", lambda _self, _news: None)
    server.host._transport._access._users._trust.until = -inf
    with pytest.raises(Failed, match="14: etcdserver: no leader"):
        log_in(server, name="new")
    assert log_in(server, FILE_TOKEN) == FILE_TOKEN


def test_lagging_member_accepts_a_new_password(server, monkeypatch):
    """It catches up before it refuses a login."""
    names, is_stuck = server.store.names, threading.Event()

    async def answer_no_follower(known=-1, *, follower=0):
        if follower:
            is_stuck.set()
            await asyncio.Future()
        return await names(known)

    monkeypatch.setattr(server.store, "names", answer_no_follower)
    server.apply(commands.name_add("other"))
    wait_for(is_stuck.is_set, "the worker's next request")
    server.apply(commands.move_names("etcd", [MovedName("new", password_hash=HASH)], 1))
    assert log_in(server, name="new")
