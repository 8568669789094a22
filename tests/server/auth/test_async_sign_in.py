"""A sign-in that asks its issuer is cached and bounded."""

import asyncio

import pytest

from raftkv_core import InvalidRequest, Unavailable
from raftkv_server.auth import SignInPending, async_sign_in
from raftkv_server.auth.async_sign_in import KEEP_S, PENDING_QUERIES_MAX, REVALIDATE_S, AsyncSignInCache
from tests.server.auth.sign_ins import Table, later


class Issuer(Table):
    now = 0.0

    async def identify(self, credential):
        if credential.startswith(b"slow"):
            await asyncio.Event().wait()
        return super().identify(credential)

    async def answer(self, credential):
        try:
            return self.cache.identify(credential)
        except SignInPending as pending:
            await pending.wait()
        return self.cache.identify(credential)


@pytest.fixture
def issuer(monkeypatch):
    made = Issuer({b"good": later("red"), b"bad": InvalidRequest("revoked")})
    made.cache = AsyncSignInCache("mine", made.identify, lambda _name: "it failed")
    monkeypatch.setattr(async_sign_in, "boottime", lambda: made.now)
    monkeypatch.setattr(async_sign_in, "TIMEOUT_S", 3_600)
    return made


async def test_concurrent_requests_share_one_lookup(issuer):
    """Refusals are kept too."""
    for _again in range(2):
        assert {each.name for each in await asyncio.gather(*map(issuer.answer, [b"good"] * 9))} == {"red"}
        with pytest.raises(InvalidRequest, match="revoked"):
            await issuer.answer(b"bad")
    assert issuer.asked == [b"good", b"bad"]


async def test_cached_sign_in_is_used_only_during_a_short_provider_outage(issuer):
    """After a longer outage the client is told to retry, not that its token is wrong."""
    identity = await issuer.answer(b"good")
    issuer.table[b"good"], issuer.now = OSError(), REVALIDATE_S
    for _before_and_after in range(2):
        assert issuer.cache.identify(b"good") == identity
        await asyncio.gather(*issuer.cache.pending_queries.values())
    issuer.now = KEEP_S
    with pytest.raises(Unavailable, match="it failed"):
        await issuer.answer(b"good")


async def test_unknown_tokens_do_not_block_known_tokens(issuer, monkeypatch):
    """Their questions are bounded in time and number."""
    identity = await issuer.answer(b"good")
    with monkeypatch.context() as hurried:
        hurried.setattr(async_sign_in, "TIMEOUT_S", 0.001)
        with pytest.raises(Unavailable, match="timed out"):
            await issuer.answer(b"slow")
    for number in range(2 * PENDING_QUERIES_MAX):
        with pytest.raises(Unavailable):
            issuer.cache.identify(b"slow%d" % number)
    issuer.now = KEEP_S
    assert (len(issuer.cache.pending_queries), await issuer.answer(b"good")) == (PENDING_QUERIES_MAX, identity)
