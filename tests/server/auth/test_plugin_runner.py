"""A sign-in names the caller; the name's rules and their changes then apply as for tokens."""

import asyncio
import time

import pytest

from raftkv_core import ConfigError, InvalidRequest, SignedIn, commands
from raftkv_core.config import Config, Selected
from raftkv_core.errors import Unavailable
from raftkv_server.auth import Forbidden, Unauthorized, plugin_runner, user_cache
from tests.server.auth.sign_ins import Table, access_with, later
from tests.support.waiting import until


async def test_plugin_sign_in_grants_the_users_permissions_without_a_log_entry(teams):
    """Only the caller's own put reaches the log, with its name; the answer is kept for the next request."""
    mine = Table({b"badge": later("red")})
    async with access_with(teams, first=Table({}), mine=mine) as access:
        door = access.door(names=True)
        store = door.enter(b"badge")
        assert (teams.store.commands, door.enter(b"badge"), mine.asked) == ([], store, [b"badge"])
        assert store.whoami()["expires"] == int(mine.table[b"badge"].expires_s)
        await store.propose(commands.put(b"red/a", b"1"))
        assert teams.store.record(b"red/a").writer == "red"
        with pytest.raises(Forbidden):
            await store.propose(commands.put(b"blue/a", b"1"))


async def test_revoking_a_permission_or_user_affects_signed_in_sessions_at_once(teams):
    """A withdrawn rule ends a watch, and a removed name is refused although its credential is still valid."""
    async with access_with(teams, mine=Table({b"badge": later("red")})) as access:
        door = access.door(names=True)
        store = door.enter(b"badge")
        watching = asyncio.ensure_future(anext(store.watch(teams.store.revision, start=b"config/", end=b"config0")))
        await teams.names.remove("red", read=["config/*"])
        with pytest.raises(Forbidden):
            await watching
        await teams.names.remove("red")
        with pytest.raises(Unauthorized, match="user 'red', which does not exist"):
            await store.propose(commands.put(b"red/a", b"1"))
        with pytest.raises(Unauthorized):
            door.enter(b"badge")


@pytest.mark.parametrize("why", ["expired", "withdrawn"])
async def test_watch_is_cancelled_when_its_credential_expires(teams, monkeypatch, why):
    """Its end has come, or the sign-in no longer accepts it when it is asked again."""
    monkeypatch.setattr(user_cache, "CHECK_INTERVAL_S", 0.01)
    mine = Table({b"badge": later("red")})
    async with access_with(teams, mine=mine) as access:
        store = access.door(names=True).enter(b"badge")
        watching = asyncio.ensure_future(anext(store.watch(teams.store.revision, start=b"red/", end=b"red0")))
        await until(lambda: teams.store.asked)
        now = time.time() + (3_601 if why == "expired" else user_cache.SIGN_IN_KEEP_S + 1)
        if why == "withdrawn":
            mine.table.clear()
        for module in ("caller_permissions", "plugin_runner"):
            monkeypatch.setattr(f"raftkv_server.auth.{module}.time", lambda: now)
        with pytest.raises(Unauthorized, match="expired" if why == "expired" else "unknown token"):
            await watching


async def test_raftkv_tokens_never_reach_a_sign_in_plugin(teams, tmp_path):
    """Neither do wrong ones, those of another listener's file, or anything at an open listener."""
    (tmp_path / "tokens").write_text("managers\n")
    mine = Table({})
    async with access_with(teams, mine=mine) as access:
        clients, managers = access.door(names=True), access.door(token_file=str(tmp_path / "tokens"))
        assert (clients.enter(teams.tokens["red"]).name, managers.enter(b"managers").name) == ("red", "")
        access.door().enter(b"anything")
        for token, subject in ((b"rkv_wrong", ""), (b"managers", ""), (b"", "subject"), (b"", "")):
            with pytest.raises(Unauthorized):
                clients.enter(token, subject)
    assert mine.asked == []


async def test_tokens_of_another_transport_never_reach_a_sign_in_plugin(teams, tmp_path, monkeypatch):
    """That transport runs in other processes. Its missing file does not stop this one."""
    (tmp_path / "tokens").write_text("managers\n")
    files = {"token_file": str(tmp_path / "missing"), "join_token_file": str(tmp_path / "tokens")}
    config = Config(
        storage=Selected(name="memory"),
        consensus=Selected(name="solo"),
        transports=[Selected(name="http", settings=files)],
    )
    monkeypatch.setattr("raftkv_server.auth.authenticator.own_config", lambda: config)
    mine = Table({})
    async with access_with(teams, mine=mine) as access:
        for token in (b"managers", b"foreign"):
            with pytest.raises(Unauthorized):
                access.door(names=True).enter(token)
    assert mine.asked == [b"foreign"]


async def test_oversized_credential_never_reaches_a_sign_in_plugin(teams):
    """Any user can send so long a password to etcd's login."""
    longest = b"a" * (16 << 10)
    mine = Table({longest: later("red")})
    async with access_with(teams, mine=mine) as access:
        door = access.door(names=True)
        with pytest.raises(Unauthorized, match="over 16384 bytes"):
            door.enter(longest + b"a")
        assert (door.enter(longest).name, mine.asked) == ("red", [longest])


@pytest.mark.parametrize(
    ("answer", "error", "text"),
    [
        (None, Unauthorized, "unknown token, also to the sign-in mine"),
        (InvalidRequest("wrong audience"), Unauthorized, "wrong audience"),
        (Unavailable("no keys yet"), Unavailable, "no keys yet"),
        (KeyError("secret"), Unauthorized, "^the sign-in mine failed; the node's log has the cause$"),
        ("red", Unauthorized, "the sign-in mine failed"),
        (SignedIn("red", 0), Unauthorized, "expired"),
        (SignedIn("red", float("nan")), Unauthorized, "expired"),
        (later(""), Unauthorized, "does not exist"),
    ],
)
async def test_invalid_identity_is_refused(teams, answer, error, text):
    """An empty name is not the admin of a token file, and an end of 0 does not mean never."""
    async with access_with(teams, mine=Table({b"badge": answer})) as access:
        with pytest.raises(error, match=text):
            access.door(names=True).enter(b"badge")


async def test_sign_in_is_refused_while_the_user_list_may_be_stale(teams, monkeypatch):
    """The name may have been removed meanwhile."""
    async with access_with(teams, mine=Table({b"badge": later("red")})) as access:
        monkeypatch.setattr(user_cache, "boottime", lambda: float("inf"))
        with pytest.raises(Unavailable, match="cannot confirm"):
            access.door(names=True).enter(b"badge")


async def test_background_task_failure_is_reported_until_the_task_recovers(teams, monkeypatch):
    """The task is restarted. Only the messages of RaftKV's own errors are quoted."""
    monkeypatch.setattr(plugin_runner, "RETRY_FIRST_S", 0.0)
    monkeypatch.setattr(plugin_runner, "RECOVERED_S", 0.0)
    told = []

    async def tell(source, findings):
        if source == "sign_in.mine":
            told.append([finding.summary for finding in findings])

    monkeypatch.setattr(teams.store, "tell_findings", tell)
    mine = Table({})
    mine.failures = [ConfigError("no issuer"), OSError("password")]
    async with access_with(teams, mine=mine):
        await until(lambda: len(told) == 3)
    assert told == [["sign-in plugin mine failed: no issuer"], ["sign-in plugin mine failed: OSError"], []]
