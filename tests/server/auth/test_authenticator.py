"""Which callers are admitted, and what happens when their credentials or rights are withdrawn."""

import asyncio
import time

import bcrypt
import pytest

from raftkv_core import commands
from raftkv_core.errors import InvalidRequest, Refused, Unavailable
from raftkv_server.auth import Forbidden, Unauthorized, subject_of, user_cache
from raftkv_server.auth.token_files import TokenFile
from raftkv_server.locks import HolderInfo
from tests.support.waiting import until


@pytest.fixture
def token_file(tmp_path, monkeypatch):
    monkeypatch.setattr(TokenFile, "CHECK_INTERVAL_S", 0.0)
    monkeypatch.setattr(user_cache, "CHECK_INTERVAL_S", 0.01)
    path = tmp_path / "tokens"
    path.write_text("old\n")
    return path


async def test_listener_without_authentication_ignores_credentials(teams):
    """Every caller is an admin, and commands carry no name."""
    store = teams.access.door().enter(teams.tokens["red"])
    store.require("admin")
    await store.propose(commands.put(b"blue/a", b""))
    assert teams.store.commands == [commands.put(b"blue/a", b"")]


async def test_listener_accepts_both_token_file_admins_and_user_tokens(token_file, teams):
    """When a token leaves the file, its caller's store and running watch raise Unauthorized."""
    door = teams.access.door(token_file=str(token_file))
    assert door.enter(teams.tokens["red"]).name == "red"
    admin = door.enter(b"old")
    admin.require("admin")
    watching = asyncio.ensure_future(anext(admin.watch(teams.store.revision)))
    await until(lambda: teams.store.asked)
    token_file.write_text("another\n")
    for request in (watching, admin.propose(commands.put(b"a", b""))):
        with pytest.raises(Unauthorized):
            await request
    with pytest.raises(Unauthorized, match="unknown token"):
        teams.door.enter(b"another")


async def test_token_takes_precedence_over_a_client_certificate(teams):
    """A subject belongs to one name, and a wrong token is refused even with a valid certificate."""
    await teams.names.add("red", subject="red.example", token=False)
    subject = subject_of({"subject": ((("organizationName", "x"),), (("commonName", "red.example"),))})
    assert teams.door.enter(b"", subject).name == "red"
    assert teams.door.enter(teams.tokens["blue"], subject).name == "blue"
    for token, said in ((b"rkv_wrong", subject), (b"red.example", ""), (b"", "red"), (b"", "")):
        with pytest.raises(Unauthorized):
            teams.door.enter(token, said)
    with pytest.raises(Refused, match="belongs to red"):
        await teams.names.add("blue", subject=subject)
    await teams.names.remove("red", subject=True)
    with pytest.raises(Unauthorized):
        teams.door.enter(b"", subject)
    assert subject_of(None) == subject_of({"subject": ((("commonName", "a"), ("commonName", "b")),)}) == ""


async def test_tokens_rotate_without_a_failed_request(teams):
    """A write with the new token is applied once, even if the old token is removed while it is in flight."""
    old = (await teams.names.list())["names"][1]["tokens"][0]["id"]
    new = await teams.add("red")
    teams.store.hold()
    writes = [asyncio.ensure_future(store.propose(commands.add(b"red/n", 1))) for store in (teams.red, new)]
    await until(lambda: len(teams.store.held) == 2)
    teams.store.apply(commands.name_remove("red", token_id=bytes.fromhex(old)))
    teams.store.release()
    refused, outcome = await asyncio.gather(*writes, return_exceptions=True)
    assert isinstance(refused, Unauthorized)
    assert (outcome.payload, teams.store.value(b"red/n")) == (1, b"1")


@pytest.mark.parametrize(("what", "error"), [({"write": ["red/*"]}, Forbidden), ({}, Unauthorized)])
async def test_requests_in_flight_fail_after_a_permission_is_revoked(teams, what, error):
    """Reads give no answer, and writes that were checked before are not applied."""
    red = teams.red
    teams.store.hold()
    requests = [
        asyncio.ensure_future(request)
        for request in (
            red.get(b"red/a"),
            red.get_many([b"red/a"]),
            red.range(b"red/", b"red0"),
            red.changes(0, start=b"red/", end=b"red0"),
            red.propose(commands.put(b"red/a", b"")),
            red.propose(commands.txn([], [commands.op_get(b"red/a")])),
        )
    ]
    await until(lambda: len(teams.store.held) == len(requests))
    number = teams.store.apply(commands.name_remove("red", **what)).payload
    assert await teams.store.names_unconfirmed(number, timeout_s=60) == []
    teams.store.release()
    assert {type(each) for each in await asyncio.gather(*requests, return_exceptions=True)} == {error}
    assert teams.store.record(b"red/a") is None


async def test_recreated_user_does_not_revive_old_tokens(teams):
    """The old token and the old store both stay unauthorized."""
    old_store, old_token = teams.red, teams.tokens["red"]
    await teams.names.remove("red")
    await teams.add("red", write=["*"])
    with pytest.raises(Unauthorized):
        teams.door.enter(old_token)
    with pytest.raises(Unauthorized):
        await old_store.get(b"red/a")


async def test_revoked_permission_cancels_watches_and_waits(teams):
    """They raise Forbidden at once. The waiter's claim is removed, and other watches continue."""
    locks = teams.red.claims(b"locks")
    holder = await locks.claim("red-job", HolderInfo(), ttl_ms=600_000)
    waiter = asyncio.ensure_future(locks.claim("red-job", HolderInfo(), ttl_ms=600_000, wait_s=600))
    await until(lambda: teams.store.revision == 2)
    ending = [
        waiter,
        asyncio.ensure_future(locks.changed("red-job", holder.token, 600)),
        asyncio.ensure_future(anext(teams.red.watch(2, start=b"locks/red", end=b"locks/ree", heartbeat_s=600))),
    ]
    other = asyncio.ensure_future(anext(teams.red.watch(2, start=b"red/", end=b"red0", heartbeat_s=600)))
    await until(lambda: [what for what, _options in teams.store.asked].count("changes") >= 3)
    await teams.names.remove("red", write=["locks/red*"])
    assert {type(each) for each in await asyncio.gather(*ending, return_exceptions=True)} == {Forbidden}
    await until(lambda: teams.store.revision == 3)
    assert [key for key, _record in (await teams.store.range(b"", None)).rows] == [holder.key]
    assert (await other).changes == []


async def test_slow_watcher_gets_no_events_after_a_revocation(teams):
    """A watcher that was busy when its right was withdrawn gets an error instead of the next page."""
    teams.store.put(b"config/a", b"")
    pages = teams.red.watch(0, start=b"config/", end=b"config0")
    await anext(pages)
    await teams.names.remove("red", read=["config/*"])
    teams.store.put(b"config/b", b"")
    with pytest.raises(Forbidden):
        await anext(pages)


async def test_partitioned_node_refuses_user_tokens_but_accepts_token_file_admins(token_file, teams):
    """Even stale reads and running watches fail until a leader is back. Token files and monitors still work."""
    door = teams.access.door(token_file=str(token_file))
    watching = asyncio.ensure_future(anext(teams.red.watch(0, start=b"red/", end=b"red0", heartbeat_s=600)))
    await teams.add("monitor", metrics=True)
    await teams.add("curious", metrics=True, read=["a"])
    await teams.add("archive", metrics=True, backup=True)
    await teams.add("writer", metrics=True, write=["a"])
    teams.store.is_cut_off = True
    for request in (watching, teams.red.get(b"red/a", level="stale")):
        with pytest.raises(Unavailable, match="cannot confirm"):
            await request
    for name in ("red", "curious", "archive", "writer"):
        with pytest.raises(Unavailable):
            door.enter(teams.tokens[name])
    door.enter(teams.tokens["monitor"]).require("metrics")
    with pytest.raises(Unauthorized):
        door.enter(b"wrong")
    await door.enter(b"old").get(b"a", level="stale")
    teams.store.is_cut_off = False
    await teams.add("green")
    await teams.red.get(b"red/a")


async def test_refusals_cannot_flood_the_audit_log(teams, monkeypatch):
    """The next line counts the omitted refusals, no line has the token, and refusals of names are still logged."""
    for second, count in ((1.0, 25), (2.0, 1)):
        monkeypatch.setattr(user_cache, "boottime", lambda second=second: second)
        for _ in range(count):
            with pytest.raises(Unauthorized):
                teams.door.enter(b"almost-a-secret", address="192.0.2.1")
        with pytest.raises(Forbidden):
            teams.red.require("admin")
    await until(lambda: len(teams.store.audited) == 13)
    logged = [(event["name"], event["left_out"]) for event in teams.store.audited]
    assert logged == [*[("", 0)] * 10, ("red", 0), ("", 15), ("red", 0)]
    assert "192.0.2.1" in str(teams.store.audited)
    assert "almost" not in str(teams.store.audited)


@pytest.fixture
def date(monkeypatch):
    """The listener's time of day, which a test may set."""
    now = [time.time()]
    monkeypatch.setattr(user_cache, "CHECK_INTERVAL_S", 0.01)
    for module in ("caller_permissions", "user_cache"):
        monkeypatch.setattr(f"raftkv_server.auth.{module}.time", lambda: now[0])
    return now


async def test_expired_token_is_refused_even_before_it_is_removed_from_the_store(date, teams):
    """No command has removed the token. Its kept store and its watch end too; the name's other token goes on."""
    ending = await teams.add("red", ttl_s=3_600)
    date[0] = ending.whoami()["expires"] - 0.001
    await ending.propose(commands.put(b"red/a", b""))
    watching = asyncio.ensure_future(anext(ending.watch(1, start=b"red/", end=b"red0", heartbeat_s=600)))
    await until(lambda: "changes" in dict(teams.store.asked))
    date[0] += 1
    for request in (watching, ending.get(b"red/a"), ending.propose(commands.put(b"red/b", b""))):
        with pytest.raises(Unauthorized, match="the token expired at 20"):
            await request
    with pytest.raises(Unauthorized, match="the token expired at 20"):
        teams.door.enter(teams.tokens["red"])
    assert (await teams.red.get(b"red/b"))[0] is None


async def test_token_can_be_removed_before_it_expires(date, teams):
    """That takes effect at once. After its end, the refusal names the date although the store has forgotten it."""
    ending = await teams.add("green", read=["a"], ttl_s=3_600)
    await teams.names.remove("green")
    with pytest.raises(Unauthorized, match="unknown token"):
        await ending.get(b"a")
    date[0] += 7_200
    with pytest.raises(Unauthorized, match="the token expired at 20"):
        teams.door.enter(teams.tokens["green"])


@pytest.mark.parametrize(
    "rights",
    [
        {"admin": True},
        {"metrics": True},
        {"backup": True},
        {"read": ["red/a", "blue/a"]},
        {"read": ["red*"]},
        {"write": ["red/*", "config/a"]},
    ],
)
async def test_expiring_token_cannot_widen_an_existing_users_permissions(teams, rights):
    """The user's permanent token would keep them. Nothing changes, and the error shows how to make a new user."""
    with pytest.raises(InvalidRequest, match="raftkv token add red-temp"):
        await teams.add("red", ttl_s=60, **rights)
    assert not teams.store.commands
    await teams.add("red-temp", ttl_s=60, **rights)


async def test_expiring_token_can_be_renewed_with_permissions_that_the_user_has(teams):
    """They may be narrower, come from a role, or be implied by those of an admin."""
    await teams.add("red", ttl_s=60, write=["red/*", "locks/red*"], read=["config/*"])
    await teams.names.add_role("auditors", read=["logs/*"])
    await teams.names.grant_role("auditors", "red")
    await teams.add("red", ttl_s=60, read=["red/a", "logs/today/*"])
    await teams.add("boss", ttl_s=60, admin=True)
    await teams.add("boss", ttl_s=60, admin=True, backup=True, write=["*"])


async def test_backup_stops_when_its_admin_is_removed(teams):
    """An admin that is removed during its download gets no further chunk."""
    teams.store.put(b"a", bytes(1 << 19))
    snapshot = await (await teams.add("boss", admin=True)).backup()
    chunks = snapshot.chunks()
    await anext(chunks)
    await teams.names.remove("boss", admin=True)
    with pytest.raises(Forbidden):
        await anext(chunks)


async def test_password_login_works_beside_a_token_file_and_reuses_its_token(token_file, teams):
    """Only the right password of a user who has one gets a token, and that token has the user's permissions."""
    door = teams.access.door(token_file=str(token_file))
    teams.store.apply(commands.password_set("red", bcrypt.hashpw(b"right", bcrypt.gensalt(4)).decode(), 1))
    await door.refresh_users()
    token = await door.log_in("red", b"right")
    assert door.enter(token).name == "red"
    assert await door.log_in("red", b"right") == token
    for name, password in (("red", b"wrong"), ("blue", b""), ("nobody", b"right")):
        assert await door.log_in(name, password) is None


async def test_login_returns_a_new_token_once_the_session_has_expired(teams, monkeypatch):
    """The expired token is still stored, but no request would be accepted with it."""
    teams.store.apply(commands.password_set("red", bcrypt.hashpw(b"right", bcrypt.gensalt(4)).decode(), 1))
    await teams.door.refresh_users()
    expired = await teams.door.log_in("red", b"right")
    decades_later = time.time() + 10**9
    monkeypatch.setattr(time, "time", lambda: decades_later)
    assert await teams.door.log_in("red", b"right") not in (expired, None)


async def test_monitor_sees_the_quotas_of_keys_that_it_may_not_read(teams):
    """Other users see only the quotas on their own keys."""
    monitor = await teams.add("monitor", metrics=True)
    teams.store.apply(commands.quota_set(b"blue/", 1))
    assert [each.prefix for each in await monitor.quotas()] == [b"blue/"]
    assert await teams.red.quotas() == []
