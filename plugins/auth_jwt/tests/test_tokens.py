"""Which tokens give a name, and what the others are told."""

import base64
import hashlib
import hmac
import json
import time

import jwt
import msgspec
import pytest
from cryptography.hazmat.primitives.asymmetric import rsa
from cryptography.hazmat.primitives.serialization import Encoding, PublicFormat
from raftkv_auth_jwt.plugin import JWT
from raftkv_auth_jwt.settings import JwtSettings
from raftkv_auth_jwt.sign_in import JwtSignIn

from plugins.auth_jwt.tests.issuer import SUBJECT, jwk, private_key, table, token
from raftkv_core import ConfigError, InvalidRequest


def pem(kid):
    return private_key(kid, "RS256").public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo)


@pytest.fixture
def with_keys(tmp_path):
    """Makes a sign-in whose file has these keys, or these bytes."""

    def make(*keys, **changes):
        (tmp_path / "keys").write_bytes(
            keys[0] if isinstance(keys[0], bytes) else msgspec.json.encode({"keys": keys})
        )
        settings = msgspec.convert(table(keys_file=str(tmp_path / "keys"), **changes), JwtSettings)
        JWT.check(settings)
        return JwtSignIn(settings)

    return make


@pytest.mark.parametrize("algorithm", ["RS256", "PS512", "ES256", "EdDSA"])
def test_token_authenticates_its_user_until_expiry(with_keys, algorithm):
    """Kubernetes sends the audience as a list, and an issuer's clock may be a little ahead."""
    sign_in = with_keys(jwk("other"), jwk("first", algorithm), algorithms=["RS256", algorithm])
    now = int(time.time())
    credential = token("first", algorithm, aud=["api", "raftkv"], exp=now + 600, nbf=now + 5, iat=now + 5)
    assert sign_in.identify(credential) == ("deploy", now + 600)


def test_token_is_verified_with_pem_keys_regardless_of_its_key_id(with_keys):
    """Kubernetes keeps the keys of service accounts as PEM. The claim that identifies the user is configurable."""
    sign_in = with_keys(pem("other") + pem("first"), claim="repository", names={"shop/site": "ci"})
    assert sign_in.identify(token(repository="shop/site")).name == "ci"


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"exp": None}, 'missing the "exp" claim'),
        ({"iss": "https://issuer.example/"}, "iss is 'https://issuer.example/', not"),
        ({"exp": "soon"}, "not valid"),
        ({"exp": [1]}, "not valid"),
        ({"exp": float("inf")}, "not valid"),
        ({"nbf": 2**40}, "not yet valid"),
        ({"aud": None}, 'missing the "aud" claim'),
        ({"aud": "raftkv2"}, "audience must be 'raftkv'"),
        ({"sub": "deploy"}, "sub, 'deploy', maps to no user"),
        ({"sub": f"{SUBJECT}2"}, "maps to no user"),
        ({"sub": None}, "maps to no user"),
        ({"signer": "other"}, "not signed by a key of its issuer"),
        ({"kid": "other"}, "not signed by a key of its issuer"),
        ({"signer": "other", "headers": {"jwk": jwk("other")}}, "not signed by a key of its issuer"),
        ({"algorithm": "PS256"}, "must be signed with RS256"),
    ],
)
def test_invalid_token_error_gives_the_reason(with_keys, changes, reason):
    """A value that is itself a name in RaftKV does not map either."""
    with pytest.raises(InvalidRequest, match=reason):
        with_keys(jwk("first")).identify(token(**changes))


@pytest.mark.parametrize("issuer", [None, "https://issuer", ["https://issuer.example"]])
def test_token_from_an_unconfigured_issuer_is_ignored(with_keys, issuer):
    """The issuer must be exactly the configured one."""
    assert with_keys(jwk("first")).identify(token(iss=issuer)) is None


@pytest.mark.parametrize("algorithm", ["none", "HS256", ["RS256"]])
def test_token_with_an_unsupported_algorithm_is_rejected(with_keys, algorithm):
    """Neither no signature, nor the public key as a shared secret."""
    head = base64.urlsafe_b64encode(json.dumps({"alg": algorithm, "kid": "first"}).encode()).rstrip(b"=")
    signed = head + b"." + token().split(b".")[1]
    signature = hmac.digest(pem("first"), signed, hashlib.sha256) if algorithm == "HS256" else b""
    with pytest.raises(InvalidRequest, match="must be signed with RS256"):
        with_keys(pem("first")).identify(signed + b"." + base64.urlsafe_b64encode(signature).rstrip(b"="))


def test_unsuitable_verification_keys_are_skipped(with_keys):
    """A file with no other key is refused before the start."""
    as_jwk = jwt.get_algorithm_by_name("RS256").to_jwk
    unusable = [
        jwk("first", use="enc"),
        jwk("first", alg="RS512"),
        jwk("first", "ES256"),
        as_jwk(private_key("first", "RS256"), as_dict=True) | {"key_ops": ["verify"]},
        as_jwk(rsa.generate_private_key(65537, 1024).public_key(), as_dict=True),
        {"kty": "oct", "k": "c2VjcmV0"},
        {"kty": "future"},
        {"kty": "RSA", "n": 1},
    ]
    assert with_keys(*unusable, jwk("first")).identify(token()).name == "deploy"
    with pytest.raises(ConfigError, match="has no public key for RS256"):
        with_keys(*unusable)
    for document in (b"[]", b'{"keys": [1]}', b"-----BEGIN PRIVATE KEY-----"):
        with pytest.raises(ConfigError, match="neither a JWKS"):
            with_keys(document)


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"issuer": "http://issuer.example"}, "only on loopback"),
        ({"issuers": [table()]}, "listed twice"),
        ({"match": [{"name": "all", "claims": {}}]}, "claims"),
        ({"keys_file": "a", "jwks_url": "https://issuer.example/keys"}, "are both set"),
        ({"jwks_url": "http://issuer.example/keys"}, "only on loopback"),
        ({"jwks_url": "http://127.0.0.1.example/keys"}, "only on loopback"),
        ({"jwks_url": "file://localhost/keys"}, "must be https"),
        ({"jwks_url": "https://me:secret@issuer.example/keys"}, "must not contain a password"),
        ({"keys_file": "a", "algorithms": ["HS256"]}, "algorithms"),
        ({"keys_file": "a", "algorithms": ["none"]}, "algorithms"),
        ({"keys_file": "a", "audience": ""}, "audience"),
        ({"keys_file": "a", "names": {}}, "names"),
        ({"keys_file": "a", "match": [{"name": "ops", "claims": {"realm_access": {"roles": "ops"}}}]}, "in quotes"),
    ],
)
def test_unsafe_settings_are_refused(changes, reason):
    """Nothing is read or fetched for that."""
    with pytest.raises(msgspec.ValidationError, match=reason):
        msgspec.convert(table(**changes), JwtSettings)


@pytest.mark.parametrize(
    ("claims", "name"),
    [
        ({"repository": "shop", "ref": "main", "groups": ["ops"]}, "release"),
        ({"repository": "shop", "ref": "draft"}, "deploy"),
        ({"groups": ["all", {}, "oncall"]}, "ops"),
        ({"email": "a@example.org"}, "mail"),
        ({"email": "a@example.org", "email_verified": False}, "deploy"),
    ],
)
def test_first_mapping_rule_with_matching_claims_selects_the_user(with_keys, claims, name):
    """`names` is tried last, and an unverified email address matches no rule."""
    match = [
        {"name": "release", "claims": {"repository": "shop", "ref": "main"}},
        {"name": "ops", "claims": {"groups": ["ops", "oncall"]}},
        {"name": "mail", "claims": {"email": "a@example.org"}},
    ]
    identity = with_keys(jwk("first"), match=match).identify(token(**claims))
    assert (identity.name, identity.person) == (name, SUBJECT)


def test_person_is_the_subject_if_the_token_lacks_the_person_claim(with_keys):
    """The audit log must still name who signed in."""
    identity = with_keys(jwk("first"), person_claim="act.sub").identify(token())
    assert identity.person == SUBJECT


@pytest.mark.parametrize(
    ("wanted", "claims", "fits"),
    [
        ({"ref_protected": False}, {"ref_protected": "false"}, True),
        ({"ref_protected": "true"}, {"ref_protected": True}, True),
        ({"ref_protected": False}, {"ref_protected": "true"}, False),
        ({"ref_protected": False}, {"ref_protected": 0}, False),
        ({"ref_protected": False}, {}, False),
        ({"ref": "main"}, {"ref": "Main"}, False),
        ({"project_id": [7, 74]}, {"project_id": "74"}, True),
        ({"realm_access.roles": "ops"}, {"realm_access": {"roles": ["all", "ops"]}}, True),
        ({"realm_access.roles": "ops"}, {"realm_access": "ops", "roles": "ops"}, False),
        ({"realm_access.roles": "ops"}, {"realm_access": ["roles"]}, False),
        ({"kubernetes.io.pod.name": "a"}, {"kubernetes": {}, "kubernetes.io": {"pod": {"name": "a"}}}, True),
        ({"https://example.org/roles": "ops"}, {"https://example.org/roles": ["ops"]}, True),
    ],
)
def test_mapping_rules_compare_claims_as_strings_and_support_nested_claims(with_keys, wanted, claims, fits):
    """Flags and ids may come as text, and a path with dots reaches a nested claim."""
    sign_in = with_keys(jwk("first"), match=[{"name": "fits", "claims": wanted}], person_claim="act.sub")
    identity = sign_in.identify(token(**claims, act={"sub": "ada"}))
    assert (identity.name, identity.person) == ("fits" if fits else "deploy", "ada")
