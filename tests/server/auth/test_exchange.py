"""A sign-in's credential is exchanged for a token that outlives it."""

import time

import pytest

from raftkv_core import SignedIn, commands
from raftkv_core.commands.principal import person_of
from raftkv_core.errors import Refused
from raftkv_server.auth import Unauthorized, exchange, sign_ins, user_cache
from tests.server.auth.test_sign_ins import Table, access_with, later

END_S = int(time.time()) + 86_400


def jobs():
    job = SignedIn("red", END_S, person="job 7", exchange_s=600)
    return Table({b"job": job, b"other job": job, b"plain": later("red")})


async def test_the_token_outlives_the_credential_and_cannot_be_extended(teams, monkeypatch):
    """An expired credential only gets the token that it already has, as etcd's clients log in again."""
    async with access_with(teams, mine=jobs()) as access:
        door = access.door(names=True)
        made = await door.exchange(b"job")
        await teams.until(lambda: len(door.enter(b"plain")._caller.tokens) == 2)
        assert made.expires_s == door.enter(made.token).whoami()["expires"] == END_S + 600
        assert [await door.exchange(each) for each in (made.token, b"plain", teams.tokens["red"])] == [None] * 3
        await door.enter(made.token).propose(commands.put(b"red/a", b""))
        assert (person_of(door.enter(made.token)._caller.head), teams.store.record(b"red/a").writer) == (
            "job 7",
            "red",
        )
        now = END_S + 1
        for module in (exchange, sign_ins, user_cache):
            monkeypatch.setattr(module, "time", lambda: now)
        assert await door.exchange(b"job") == made
        with pytest.raises(Unauthorized, match="has expired, at 2"):
            door.enter(b"job")
        with pytest.raises(Unauthorized, match="has expired"):
            await door.exchange(b"other job")
        now += 600
        with pytest.raises(Unauthorized, match="has expired"):
            await door.exchange(b"job")
        with pytest.raises(Unauthorized, match="sign in again"):
            access.door(names=True).enter(made.token)


async def test_the_token_ends_with_its_name(teams):
    """An exchange that crosses the removal does not bring the name back, nor does a new name revive the token."""
    async with access_with(teams, mine=jobs()) as access:
        door = access.door(names=True)
        made = await door.exchange(b"job")
        await teams.until(lambda: len(door.enter(b"plain")._caller.tokens) == 2)
        teams.store.apply(commands.name_remove("red"))
        with pytest.raises(Unauthorized, match="does not exist"):
            await door.exchange(b"other job")
        assert [each["name"] for each in (await teams.names.list())["names"]] == ["blue"]
        await teams.add("red", write=["red/*"])
        with pytest.raises(Unauthorized):
            door.enter(made.token)


async def test_one_name_cannot_fill_the_list_of_tokens(teams, monkeypatch):
    """The error names the setting."""
    monkeypatch.setattr(exchange, "TOKENS_MAX", 1)
    async with access_with(teams, mine=jobs()) as access:
        with pytest.raises(Refused, match="shorten exchange_s"):
            await access.door(names=True).exchange(b"job")


async def test_the_end_of_another_token_does_not_fail_an_exchange(teams):
    """Its removal changes the name's rights version. etcd's login would go on with the short-lived credential."""
    async with access_with(teams, mine=jobs()) as access:
        door = access.door(names=True)
        [other] = door.enter(b"plain")._caller.tokens
        teams.store.apply(commands.name_remove("red", token_id=other.id))
        made = await door.exchange(b"job")
        await teams.until(lambda: door.enter(b"plain")._caller.tokens)
        assert door.enter(made.token).name == "red"
