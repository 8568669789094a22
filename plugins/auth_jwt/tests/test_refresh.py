"""Keys follow their issuer, without a request ever waiting for it."""

import asyncio
import json
import ssl
from contextlib import asynccontextmanager, suppress

import pytest
from raftkv_auth_jwt import key_cache
from raftkv_auth_jwt.key_sources import no_keys, read_keys
from raftkv_auth_jwt.plugin import JWT
from raftkv_auth_jwt.settings import IssuerSettings, JwtSettings
from raftkv_auth_jwt.sign_in import JwtSignIn

from plugins.auth_jwt.tests.issuer import Issuer, jwk, table, token
from raftkv_core import ConfigError, InvalidRequest
from raftkv_core.errors import Unavailable
from tests.support.certificates import Authority


def settings(**changes):
    return JwtSettings(**table(**changes))


@asynccontextmanager
async def running(**changes):
    sign_in = JwtSignIn(settings(**changes))
    task = asyncio.ensure_future(sign_in.run())
    yield sign_in, task
    task.cancel()


async def name_of(sign_in, credential):
    """Retry as a client would; None for a refusal."""
    while True:
        await asyncio.sleep(0.001)
        with suppress(Unavailable):
            try:
                return sign_in.identify(credential).name
            except InvalidRequest:
                return None


def run(scenario):
    asyncio.run(asyncio.wait_for(scenario(), 60))


@pytest.mark.long
def test_unknown_key_id_refetches_jwks_at_most_every_ten_seconds(issuer, monkeypatch):
    """A new key works on the client's retry; until that time is over, further unknown ones are refused at once."""
    now = [0.0]
    monkeypatch.setattr(key_cache, "monotonic", lambda: now[0])

    async def scenario():
        async with running(jwks_url=issuer.url) as (sign_in, _task):
            with pytest.raises(Unavailable, match="not fetched the issuer's keys"):
                sign_in.identify(token())
            assert await name_of(sign_in, token()) == "deploy"
            issuer.keys.append(jwk("other"))
            assert (await name_of(sign_in, token("other")), len(issuer.requests)) == ("deploy", 2)
            issuer.keys.append(jwk("first") | {"kid": "third"})
            now[0] += 9
            for kid in ("third", *map(str, range(20))):
                assert await name_of(sign_in, token(kid, signer="first")) is None
            assert len(issuer.requests) == 2
            now[0] += 1
            assert (await name_of(sign_in, token("third", signer="first")), len(issuer.requests)) == ("deploy", 3)

    run(scenario)


@pytest.mark.parametrize("kid", ["first", None])
def test_rotation_without_a_new_key_id_triggers_one_fetch(issuer, monkeypatch, kid):
    """Tokens with a bad signature trigger no further fetch within the interval, and are refused for good."""
    monkeypatch.setattr(key_cache, "monotonic", lambda: 0.0)

    async def scenario():
        issuer.keys = [jwk("first") | {"kid": kid}]
        async with running(jwks_url=issuer.url) as (sign_in, _task):
            assert await name_of(sign_in, token(kid, signer="first")) == "deploy"
            issuer.keys = [jwk("other") | {"kid": kid}]
            assert await name_of(sign_in, token(kid, signer="other")) == "deploy"
            for _ in range(5):
                assert await name_of(sign_in, token(kid, signer="first")) is None
            assert len(issuer.requests) == 2

    run(scenario)


def test_unknown_key_is_retryable_until_a_fetch_succeeds(issuer, monkeypatch):
    """After a failed fetch, tokens that a known key verifies are judged as usual, and no token causes a fetch."""
    monkeypatch.setattr(key_cache, "monotonic", lambda: 0.0)

    async def scenario():
        async with running(jwks_url=issuer.url) as (sign_in, task):
            assert await name_of(sign_in, token()) == "deploy"
            issuer.keys.append(jwk("other"))
            issuer.answer = 429, {}, b""
            with pytest.raises(Unavailable):
                sign_in.identify(token("other"))
            with pytest.raises(ConfigError, match="429"):
                await task

            with pytest.raises(Unavailable):
                sign_in.identify(token("other"))
            assert await name_of(sign_in, token()) == "deploy"
            assert await name_of(sign_in, token(aud="another")) is None

            issuer.answer = None
            restarted = asyncio.ensure_future(sign_in.run())
            assert await name_of(sign_in, token("other")) == "deploy"
            assert await name_of(sign_in, token("forged", signer="first")) is None
            assert len(issuer.requests) == 3
            restarted.cancel()

    run(scenario)


@pytest.mark.parametrize("source", ["jwks_url", "keys_file"])
def test_key_removed_from_the_jwks_is_rejected_after_a_refresh(issuer, tmp_path, monkeypatch, source):
    """The refresh is periodic: no token has to trigger it."""
    monkeypatch.setattr(key_cache, "FILE_INTERVAL_S", 0.01)
    path = tmp_path / "keys"

    def publish(kid):
        issuer.keys = [jwk(kid)]
        (tmp_path / "new").write_text(json.dumps({"keys": issuer.keys}))
        (tmp_path / "new").replace(path)

    async def scenario():
        publish("first")
        place = issuer.url if source == "jwks_url" else str(path)
        async with running(refresh_s=0.01, **{source: place}) as (sign_in, _task):
            assert await name_of(sign_in, token()) == "deploy"
            publish("other")
            while await name_of(sign_in, token()):
                pass
            assert await name_of(sign_in, token("other")) == "deploy"

    run(scenario)


@pytest.mark.parametrize(
    ("answer", "reason", "name"),
    [
        ((500, {}, b""), "HTTP Error 500", "deploy"),
        ((302, {"location": "/elsewhere"}, b""), "HTTP Error 302", "deploy"),
        ((200, {}, b"<html>"), "neither a JWKS", "deploy"),
        ((200, {}, b" " * ((1 << 20) + 1)), "more than 1048576 bytes", "deploy"),
        ((200, {}, b'{"keys": []}'), "has no public key", None),
    ],
    ids=["error", "redirect", "page", "large", "empty"],
)
def test_cached_keys_survive_an_issuer_failure(issuer, answer, reason, name):
    """`run` raises, so that the doctor reports it. An issuer that lists no key has withdrawn them all."""

    async def scenario():
        async with running(jwks_url=issuer.url, refresh_s=0.01) as (sign_in, task):
            assert await name_of(sign_in, token()) == "deploy"
            issuer.answer = answer
            with pytest.raises(ConfigError, match=reason):
                await task
            assert await name_of(sign_in, token()) == name

    run(scenario)


def test_worker_starts_without_the_keys_file(tmp_path):
    """The file was checked when the node started. Its loss is reported, and must not stop the transport."""

    async def scenario():
        async with running(keys_file=str(tmp_path / "gone")) as (sign_in, task):
            with pytest.raises(ConfigError, match="gone cannot be read"):
                await task
            with pytest.raises(Unavailable):
                sign_in.identify(token())

    run(scenario)


@pytest.mark.parametrize("option", ["jwks_url", "issuer"])
@pytest.mark.parametrize("query", ["key=sesame", "key=sesame\x7f"], ids=["refused", "invalid"])
def test_errors_mask_the_query_of_a_configured_url(option, query):
    """The errors reach the log, the status and `raftkv doctor`, and still name the host and the path."""
    with Issuer() as issuer:
        issuer.answer = 403, {}, b""
        settings = IssuerSettings(**{option: f"{issuer.url}?{query}"})
        with pytest.raises(ConfigError) as unreadable:
            read_keys(settings)

    for error in (unreadable.value, no_keys(settings)):
        assert f"{issuer.url}?********" in str(error)
        assert "sesame" not in str(error)


def test_jwks_fetch_verifies_tls_and_sends_the_bearer_token(tmp_path):
    """Kubernetes serves its keys under its own authority, to service accounts. `config check` asks no issuer."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    issued = Authority().issue(tmp_path)
    context.load_cert_chain(issued["tls_certificate_file"], issued["tls_key_file"])
    (tmp_path / "token").write_text("pod\n")
    with Issuer(context) as issuer:
        files = {"jwks_ca_file": issued["tls_authority_file"], "jwks_token_file": str(tmp_path / "token")}
        JWT.check(settings(jwks_url=issuer.url, **files))
        with pytest.raises(ConfigError, match="CERTIFICATE_VERIFY_FAILED"):
            read_keys(settings(jwks_url=issuer.url))
        assert [key.kid for key in read_keys(settings(jwks_url=issuer.url, **files))] == ["first"]
        assert [headers["authorization"] for headers in issuer.requests] == ["Bearer pod"]
    for option in files:
        with pytest.raises(ConfigError, match="missing"):
            JWT.check(settings(jwks_url=issuer.url, **{option: str(tmp_path / "missing")}))


def test_oidc_discovery_rejects_a_mismatched_issuer_and_still_loads_the_valid_one(issuer):
    """A discovery document that states another issuer is not trusted."""

    async def scenario():
        with Issuer() as directory:
            name = directory.url
            directory.answer = 200, {}, json.dumps({"issuer": name, "jwks_uri": issuer.url}).encode()
            sign_in = JwtSignIn(JwtSettings(issuers=(settings(issuer=f"{name}/other"), settings(issuer=name))))
            with pytest.raises(ConfigError, match="gave another issuer"):
                await sign_in.run()
            assert await name_of(sign_in, token(iss=name)) == "deploy"
            assert issuer.requests[0]["User-Agent"].startswith("raftkv/")

    run(scenario)
